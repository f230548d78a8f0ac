// Modal dialogs, and the short notes that say what they did.

import { h, patch } from "./dom.js";
import { Entered } from "./fields.js";
import { button, notice, row } from "./widgets.js";

/** @import { Child } from "./dom.js" */
/** @typedef {(entered: Entered) => Promise<unknown>} Action A string that it returns is shown as a note. */
/** @typedef {string | { title: string, verb: string, content: Child }} Question A sentence, or a whole preview. */
/** @typedef {(entered: Entered) => Promise<Question | false> | Question | false} Warning What an action may harm. */
/** @typedef {{ verb: string, action: Action, isDestructive: boolean, warning?: Warning, onclose?(): void }} Form */

const TOAST_MS = 5000;

/** Announces `change` after each action, so that the page can show its effect. */
export const actions = new EventTarget();

const toasts = h("div", { class: "toasts", role: "status" });

/** @type {Element | null} */
let opener = null;

/** @type {() => HTMLElement} */
export const toastArea = () => toasts;

/**
 * Shows a form. It stays open, with what was typed, if its action fails or a warning about it is not accepted.
 * @type {(title: string, verb: string, content: Child, action: Action, warning?: Warning) => void}
 */
export const ask = (title, verb, content, action, warning) =>
  open(title, content, { verb, action, isDestructive: false, warning });

/**
 * Asks before something that cannot be undone. The focus starts on Cancel, so that Enter does no harm.
 * @type {(title: string, verb: string, consequence: Child, action: Action) => void}
 */
export const confirm = (title, verb, consequence, action) =>
  open(title, h("p", {}, consequence), { verb, action, isDestructive: true });

/** @type {(title: string, content: Child) => void} */
export const show = (title, content) => open(title, content);

export function closeDialogs() {
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();
}

/** @type {(error: unknown) => string} */
export function explain(error) {
  const text = error instanceof Error ? error.message : String(error);
  return text.charAt(0).toUpperCase() + text.slice(1);
}

/**
 * Shows a warning above the form that it is about.
 * @type {(verb: string, warning: Question) => Promise<boolean>}
 */
const isAccepted = (verb, warning) =>
  new Promise((resolve) => {
    const action = async () => resolve(true);
    const onclose = () => resolve(false);
    const question = typeof warning === "string"
      ? { title: "This cannot be undone", verb: `${verb} anyway`, content: h("p", {}, warning) }
      : warning;
    open(question.title, question.content, { verb: question.verb, action, isDestructive: true, onclose });
  });

/** @type {(title: string, content: Child, form?: Form) => void} */
function open(title, content, form) {
  // A dialog that follows another returns the focus to what opened the first.
  if (!document.querySelector("dialog[open]")) opener = document.activeElement;
  const problem = h("div", { role: "alert" });
  const cancel = button(form ? "Cancel" : "Close", () => dialog.close());
  cancel.autofocus = form?.isDestructive ?? true;
  /** @type {(event: Event) => Promise<void>} */
  const onsubmit = async (event) => {
    event.preventDefault();
    if (!form || dialog.ariaBusy) return;
    dialog.ariaBusy = "true";
    patch(problem, []);
    try {
      const entered = new Entered(event);
      const warning = await form.warning?.(entered);
      if (!warning || (dialog.open && (await isAccepted(form.verb, warning)))) {
        const done = await form.action(entered);
        dialog.close();
        if (typeof done === "string") toast(notice("good", done));
      }
    } catch (error) {
      if (dialog.open) patch(problem, notice("bad", explain(error)));
      else toast(notice("bad", explain(error)));
    }
    dialog.ariaBusy = null;
    actions.dispatchEvent(new Event("change"));
  };
  const submit = form && h("button", { class: `button primary ${form.isDestructive ? "danger" : ""}` }, form.verb);
  const onclose = () => {
    dialog.remove();
    form?.onclose?.();
    if (document.activeElement !== document.body) return;
    const target = opener instanceof HTMLElement && opener.isConnected ? opener : document.querySelector("main");
    target?.focus({ preventScroll: true });
  };
  /** @type {HTMLDialogElement} */
  const dialog = h("dialog", { "aria-label": title, onclose },
    h("form", { onsubmit },
      h("div", { class: "stack" }, h("h2", {}, title), content),
      h("footer", {}, problem, row(cancel, submit))));
  document.body.append(dialog);
  dialog.showModal();
}

/** @type {(note: HTMLElement) => void} */
function toast(note) {
  toasts.replaceChildren(note);
  setTimeout(() => note.remove(), TOAST_MS);
}
