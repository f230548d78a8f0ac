// Collects acks and messages that take effect together.

import { Delivery } from "./delivery.js";
import { checkText } from "./errors.js";
import { Message, type Sendable } from "./message.js";

/** Nothing is sent before `client.commit`, so a unit test can pass one to a handler and read `published`. */
export class Transaction {
  /** @internal */
  readonly acked: Delivery[] = [];
  /** @internal Set while it is committed and afterwards, when anything added would be lost. */
  isSealed = false;
  /** @internal Set if `process` commits it. */
  isManaged = false;
  readonly #published: { queue: string; message: Message }[] = [];

  get published(): readonly { queue: string; message: Message }[] {
    return this.#published;
  }

  /** Publishes to a queue or a topic. Messages with the same destination keep their order. */
  publish(queue: string, message: Sendable): this {
    this.checkOpen();
    this.#published.push({ queue: checkText("queue", queue), message: new Message(message) });
    return this;
  }

  /** Only one transaction can ever ack a message for a group. Any other is refused with LEASE_LOST. */
  ack(delivery: Delivery): this {
    this.checkOpen();
    if (!(delivery instanceof Delivery)) throw new TypeError("ack takes a consumer's delivery; process acks by itself");
    this.acked.push(delivery);
    return this;
  }

  /** @internal */
  checkOpen(): void {
    if (this.isSealed) throw new TypeError("the transaction has ended; is an await missing?");
  }
}
