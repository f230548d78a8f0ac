// Labelled form fields, and what was entered in them.

import { h } from "./dom.js";

/** @import { Attributes, Child } from "./dom.js" */
/** @typedef {Attributes & { hint?: string, wide?: boolean }} Options A dialog's fields have names of their own. */

/** @type {(label: string, name: string, options?: Options) => HTMLElement} */
export const input = (label, name, options = {}) =>
  field(label, name, options, (shared) => h("input", { autocomplete: "off", spellcheck: "false", ...shared }));

/** @type {(label: string, name: string, text: string, options?: Options) => HTMLElement} */
export const textarea = (label, name, text, options = {}) =>
  field(label, name, options, (shared) => h("textarea", { rows: 3, spellcheck: "false", ...shared }, text));

/** @type {(label: string, name: string, choices: string[][], chosen?: string, options?: Options) => HTMLElement} */
export const select = (label, name, choices, chosen, options = {}) =>
  field(label, name, options, (shared) => h("select", shared, choices.map(([value, text]) =>
    h("option", { value, selected: value === chosen, "data-key": `${value === chosen} ${value}` }, text ?? value))));

/** @type {(label: string, name: string, checked: boolean, hint?: string) => HTMLElement} */
export const checkbox = (label, name, checked, hint) =>
  h("div", { class: "field check" },
    h("input", { type: "checkbox", id: `field-${name}`, name, checked }),
    h("label", { for: `field-${name}` }, label),
    hint && h("small", {}, hint));

/** @type {(...content: Child[]) => HTMLElement} */
export const fields = (...content) => h("div", { class: "fields" }, content);

/** @type {(summary: string, ...content: Child[]) => HTMLElement} */
export const folded = (summary, ...content) => h("details", {}, h("summary", {}, summary), content);

/** What a form holds. */
export class Entered {
  #data;

  /** @param {Event} event An event of the form or of one of its fields. */
  constructor({ target }) {
    this.#data = new FormData((target instanceof Element && target.closest("form")) || undefined);
  }

  /** @type {(name: string) => string} */
  exact = (name) => String(this.#data.get(name) ?? "");

  /** @type {(name: string) => string} */
  text = (name) => this.exact(name).trim();

  /** @type {(name: string) => boolean} */
  checked = (name) => this.#data.has(name);

  /** @type {(name: string) => string[]} */
  lines = (name) => this.exact(name).split(/\r?\n/).filter((line) => line.trim());

  /**
   * Returns 0, the schema's word for "not set", for an empty field.
   * @type {(name: string, parse: (text: string) => number) => number}
   */
  number = (name, parse) => (this.text(name) ? parse(this.text(name)) : 0);
}

/** @type {(label: string, name: string, options: Options, control: (shared: Attributes) => Child) => HTMLElement} */
function field(label, name, { hint, wide, ...attributes }, control) {
  const id = `field-${name}`;
  return h("div", { class: wide ? "field wide" : "field", "data-key": name },
    h("label", { for: id }, label),
    control({ id, name, "aria-describedby": hint && `${id}-hint`, ...attributes }),
    hint && h("small", { id: `${id}-hint` }, hint));
}
