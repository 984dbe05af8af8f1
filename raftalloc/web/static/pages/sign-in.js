import { session, signIn } from "../api.js";
import { h } from "../dom.js";
import { field, formValues } from "../widgets/inputs.js";
import { problem } from "../widgets/layout.js";

export function signInPage() {
  const onsubmit = (event) => {
    event.preventDefault();
    signIn(formValues(event.target));
  };
  document.title = "Sign in · raftalloc";
  return h(
    "form.sign-in.panel",
    { onsubmit },
    h("h1.brand", h("img", { src: "static/icon.svg", alt: "" }), "raftalloc"),
    location.protocol === "http:" && h("p", "Open the link that ", h("code", "raftalloc ui"), " printed, or use a token."),
    field("Token", h("input", { name: "token", type: "password", required: true, autocomplete: "off", autofocus: true })),
    session.problem && problem({ message: session.problem }),
    h("button.primary", "Sign in"),
    h("p.hint", "An administrator creates a token with ", h("code", "raftalloc auth token create NAME")),
  );
}
