// Turns a message's body into text to show: indented JSON, a hexadecimal dump, or what gzip has packed.

import { count, indentJson, size } from "./format.js";

/** @typedef {Uint8Array<ArrayBuffer>} Octets */
/** @typedef {{ text: string, isBinary: boolean, notes: string[] }} Shown */

/** Browsers take seconds to lay out megabytes of text. The download has the whole body. */
export const CHARS_MAX = 100_000;
/** A dump has about five characters for each byte. */
const DUMP_BYTES_MAX = 32 * 1024;
const UNPACKED_BYTES_MAX = 1024 * 1024;
/** A browser unpacks each piece in full, and gzip can grow a thousandfold. */
const PIECE_BYTES = 1024;

/** @type {(body: Bytes) => Octets} */
export const toBytes = (body) => (typeof body === "string"
  ? new TextEncoder().encode(body)
  : Uint8Array.from({ length: body.hex.length / 2 }, (_, at) => parseInt(body.hex.slice(2 * at, 2 * at + 2), 16)));

/** @type {(bytes: Octets, lineBytes: number) => Promise<Shown>} */
export async function describeBody(bytes, lineBytes) {
  if (bytes[0] !== 0x1f || bytes[1] !== 0x8b) return describe(bytes, lineBytes, false);
  const unpacked = await gunzip(bytes).catch(() => undefined);
  const isCut = !!unpacked && unpacked.length > UNPACKED_BYTES_MAX;
  const shown = describe(unpacked ?? bytes, lineBytes, isCut);
  shown.notes.unshift(unpacked
    ? `Unpacked from gzip: ${isCut ? `more than ${size(UNPACKED_BYTES_MAX)}` : size(unpacked.length)}.`
    : "It begins like gzip, but cannot be unpacked.");
  return shown;
}

/** @type {(bytes: Octets, lineBytes: number, isCut: boolean) => Shown} */
function describe(bytes, lineBytes, isCut) {
  const text = decode(bytes, isCut);
  if (text === undefined) {
    const notes = bytes.length > DUMP_BYTES_MAX ? [`Only the first ${size(DUMP_BYTES_MAX)} are shown.`] : [];
    return { text: dump(bytes.subarray(0, DUMP_BYTES_MAX), lineBytes), isBinary: true, notes };
  }
  if (text.length <= CHARS_MAX) return { text: indentJson(text) ?? text, isBinary: false, notes: [] };
  const notes = [`Only the first ${count(CHARS_MAX)} characters are shown.`];
  return { text: text.slice(0, CHARS_MAX), isBinary: false, notes };
}

/** @type {(bytes: Octets, isCut: boolean) => string | undefined} */
function decode(bytes, isCut) {
  // Protobuf and Avro are often valid UTF-8, but no text has control characters below the tab.
  if (bytes.some((byte) => byte < 9)) return undefined;
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes, { stream: isCut });
  } catch {
    return undefined;
  }
}

/** @type {(bytes: Octets, lineBytes: number) => string} */
function dump(bytes, lineBytes) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += lineBytes) {
    const line = [...bytes.subarray(at, at + lineBytes)];
    const hex = line.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const text = String.fromCharCode(...line).replace(/[^ -~]/g, ".");
    lines.push(`${at.toString(16).padStart(4, "0")}  ${hex.padEnd(3 * lineBytes)} ${text}`);
  }
  return lines.join("\n");
}

/**
 * Stops once it has more than `UNPACKED_BYTES_MAX`.
 * @type {(bytes: Octets) => Promise<Octets>}
 */
async function gunzip(bytes) {
  let at = 0;
  const source = new ReadableStream({
    pull: (stream) => (at < bytes.length ? stream.enqueue(bytes.subarray(at, at += PIECE_BYTES)) : stream.close()),
  });
  const reader = source.pipeThrough(new DecompressionStream("gzip")).getReader();
  const pieces = [];
  for (let length = 0; length <= UNPACKED_BYTES_MAX;) {
    const { value } = await reader.read();
    if (!value) break;
    pieces.push(value);
    length += value.length;
  }
  await reader.cancel();
  return new Uint8Array(await new Blob(pieces).arrayBuffer());
}
