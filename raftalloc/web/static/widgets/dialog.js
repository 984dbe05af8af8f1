// The modal dialog and the toast. The browser traps focus in the dialog and closes it on Escape.

import { call } from "../api.js";
import { h, render } from "../dom.js";
import { refresh } from "../store.js";
import { formValues } from "./inputs.js";
import { problem } from "./layout.js";

const TOAST_MS = 6000;
const TICK_MS = 1000;
const dialog = document.getElementById("dialog");
let toastTimer;
let openings = 0;

export const closeDialog = () => dialog.close();

export function toast(text) {
  const element = document.getElementById("toast");
  element.textContent = text;
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => (element.textContent = ""), TOAST_MS);
}

/** Opens the dialog, and returns a function that redraws it for as long as it stays open. */
export function openDialog(title, style = "") {
  const opening = ++openings;
  render(dialog, "");
  dialog.className = style;
  let isNew = true;
  return (body, buttons, onsubmit = () => {}, oninput = null) => {
    if (opening !== openings) return;
    const submit = (event) => {
      event.preventDefault();
      onsubmit(formValues(event.target));
    };
    const heading = h("h2", { id: "dialog-title" }, title);
    render(dialog, h("form", { onsubmit: submit, oninput }, heading, h("div.dialog-body", body), h("div.buttons", buttons)));
    if (isNew) dialog.showModal();
    isNew = false;
  };
}

export const closeButton = (label) => h("button", { key: "close", type: "button", onclick: closeDialog }, label);

export function showDialog(title, body, style) {
  openDialog(title, style)(body, closeButton("Close"));
}

/** Performs an action. On success it closes the dialog; otherwise it returns the error. */
export async function perform(action, args, describe) {
  const opening = openings;
  const { data, error } = await call(`action/${action}`, args);
  const isOpen = dialog.open && opening === openings;
  refresh();
  if (!error) toast(describe(data));
  else if (!isOpen) toast(`Failed: ${error.message}`);
  if (!error && isOpen) closeDialog();
  return error;
}

/**
 * Asks for confirmation, then sends `args` and the values of the fields in `body`.
 *
 * `effect` says, given those values, what will happen and when, and is redrawn as time passes. With `preview`, the server
 * first resolves the `preview.fields`: `preview.action` answers, and `effect` shows the answer until the time `preview.expiry(answer)`.
 * Its `plan`, if any, is sent along as `previewed`, so that the server can refuse to do anything else.
 */
export function confirmAction({ title, body, verb, action, args, done, effect, preview, danger = false }) {
  const draw = openDialog(title);
  const opening = openings;
  let [isBusy, error, resolved, edits, asking] = [false, null, null, 0, null];
  const isOpen = () => dialog.open && opening === openings;
  const isReady = () => !isBusy && (!preview || Boolean(resolved));

  const resolve = async (failure = null) => {
    const edit = ++edits;
    const form = dialog.querySelector("form");
    [resolved, error] = [null, failure];
    show();
    await asking; // A simulation is too costly to run for each key that is pressed.
    if (edit !== edits || !isOpen()) return;
    const inputs = preview.fields.map((name) => form.elements[name]);
    if (!inputs.every((input) => input.checkValidity())) return;
    asking = call(`action/${preview.action}`, { ...args, ...Object.fromEntries(inputs.map(({ name, value }) => [name, value])) });
    const reply = await asking;
    if (edit !== edits) return;
    [resolved, error] = [reply.data, reply.error ?? failure];
    show();
  };

  const submit = async (values) => {
    if (!isReady()) return;
    [isBusy, error] = [true, null];
    show();
    error = await perform(action, { ...args, ...values, ...(resolved?.plan && { previewed: resolved.plan }) }, done);
    isBusy = false;
    if (error && preview && isOpen()) resolve(error);
    else show();
  };

  const show = () => {
    const confirm = h("button", { class: danger ? "danger" : "primary", disabled: !isReady() }, verb);
    const form = dialog.querySelector("form");
    const inputs = preview ? resolved : form ? formValues(form) : {};
    const expected = effect && inputs && effect(inputs);
    const outcome = expected && h("div.verdict.warn.effect", expected);
    draw([body, outcome, error && problem(error)], [closeButton("Go back"), confirm], submit, preview ? ({ target }) => preview.fields.includes(target.name) && resolve() : effect && show);
  };

  show();
  if (preview) resolve();
  if (effect) {
    const timer = setInterval(() => {
      if (!isOpen()) clearInterval(timer);
      else if (resolved && !isBusy && preview.expiry(resolved) < Date.now()) resolve();
      else show();
    }, TICK_MS);
  }
}
