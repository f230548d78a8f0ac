// The errors that the library throws, and those that handlers throw.

import { inspect } from "node:util";

/** The nodes' limit for the delay of a nack. It also keeps timeouts within what `setTimeout` takes. */
export const DAY_MS = 86_400_000;

const RETRYABLE = [
  "OVER_BUDGET", "DISK_FULL", "NO_LEADER", "OUTCOME_UNKNOWN", "SHUTTING_DOWN", "NOT_LEADER", "CONSUMER_STALLED",
  "BUSY", "LOGIN_THROTTLED", "UNAVAILABLE", "TIMEOUT", "ABORTED",
];

/** A failed operation. */
export class SkeinError extends Error {
  override name = "SkeinError";

  constructor(
    /** A node's reason, such as "QUEUE_FULL", or "UNAVAILABLE", "TIMEOUT", "TLS_FAILED" or "CLOSED". */
    readonly reason: string,
    message = reason,
    /** True if the operation may have taken effect. Otherwise it certainly had none. */
    readonly outcomeUnknown = false,
  ) {
    super(message);
  }

  /** Whether the same call may succeed later. The client has already retried it. */
  get retryable(): boolean {
    return RETRYABLE.includes(this.reason);
  }
}

/** A handler throws this to give its message up. The text goes into the dead letter. */
export class Reject extends Error {
  override name = "Reject";
}

/** A handler throws this to get its message again after a delay. That counts as an attempt. */
export class RetryAfter extends Error {
  override name = "RetryAfter";

  constructor(readonly delayMs: number, text = "") {
    super(text);
    checkMs("delayMs", delayMs);
  }
}

/** A handler of `serve` throws this to answer with an error, and `request` throws it in the requester. */
export class ErrorReply extends SkeinError {
  override name = "ErrorReply";

  /** `kind` is a name of your choice for programs, such as "unknown-product". */
  constructor(readonly kind: string, text: string) {
    super("ERROR_REPLY", text);
  }
}

export function closed(what: string): SkeinError {
  return new SkeinError("CLOSED", `the ${what} is closed`);
}

export function hasReason(error: unknown, ...reasons: string[]): boolean {
  return error instanceof SkeinError && reasons.includes(error.reason);
}

/** Whether the operation certainly had no effect, for one of these reasons. */
export function isRefusal(error: unknown, ...reasons: string[]): boolean {
  return error instanceof SkeinError && !error.outcomeUnknown && reasons.includes(error.reason);
}

/** Describes anything that can be thrown. */
export function textOf(error: unknown): string {
  return error instanceof Error || typeof error === "string" ? String(error) : inspect(error);
}

export function checkInteger(name: string, value: number, min: number, max: number): number {
  if (Number.isInteger(value) && value >= min && value <= max) return value;
  throw new RangeError(`${name} must be an integer from ${min} to ${max}, not ${inspect(value)}`);
}

/** Rounds up, since computed delays are seldom whole. */
export function checkMs(name: string, value: number, min = 0, max = DAY_MS): number {
  return checkInteger(name, typeof value === "number" ? Math.ceil(value) : value, min, max);
}

export function checkText(name: string, value: unknown): string {
  if (typeof value === "string") return value;
  throw new TypeError(`${name} must be a string, not ${typeof value}`);
}
