// The modal dialog and the toast. The browser traps focus in the dialog and closes it on Escape.

import { call } from "../api.js";
import { h, render } from "../dom.js";
import { refresh } from "../store.js";
import { formValues } from "./inputs.js";
import { problem } from "./layout.js";

const TOAST_MS = 6000;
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
  return (body, buttons, onsubmit = () => {}) => {
    if (opening !== openings) return;
    const submit = (event) => {
      event.preventDefault();
      onsubmit(formValues(event.target));
    };
    const heading = h("h2", { id: "dialog-title" }, title);
    render(dialog, h("form", { onsubmit: submit }, heading, h("div.dialog-body", body), h("div.buttons", buttons)));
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

/** Asks for confirmation, then sends `args` and the values of the fields in `body`. */
export function confirmAction({ title, body, verb, action, args, done, danger = false }) {
  const draw = openDialog(title);
  const show = (isBusy, error) => {
    const confirm = h("button", { class: danger ? "danger" : "primary", disabled: isBusy }, verb);
    draw([body, error && problem(error)], [closeButton("Go back"), confirm], async (values) => {
      show(true);
      show(false, await perform(action, { ...args, ...values }, done));
    });
  };
  show(false);
}
