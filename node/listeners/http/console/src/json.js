// Reads JSON without rounding its 64-bit integers.

/** Computes like the nearest number, which a BigInt would not, and is written with its exact digits. */
export class LargeInteger extends Number {
  #digits;

  /** @param {string} digits */
  constructor(digits) {
    super(digits);
    this.#digits = digits;
  }

  toString() {
    return this.#digits;
  }

  toJSON() {
    return JSON.rawJSON(this.#digits);
  }
}

/** @type {(text: string) => any} */
export const parseJson = (text) =>
  JSON.parse(text, (_, value, { source = "" } = {}) =>
    (!Number.isSafeInteger(value) && /^-?\d+$/.test(source) ? new LargeInteger(source) : value));
