// Keeps track of the messages and settlements of one consume stream, across reconnects. No I/O.

import { SkeinError } from "./errors.js";
import type {
  ConsumeResponse, DeliveryBatch, GroupRun, SettleResult, Subscribed,
} from "./gen/skein/broker/v1/broker_pb.js";
import { type Message, Reason } from "./gen/skein/broker/v1/message_pb.js";
import { Condition, Deferred } from "./waiting.js";
import { offsetsOf, rangesOf } from "./wire.js";

/** With this many requests unanswered, acks gather: each costs a replicated command. Renewals get as many again. */
const IN_FLIGHT_MAX = 7;
/** Deferred settlements must leave places for others, or further acks, with their credit and keys, would wait. */
const DEFERRED_MAX = 3;
/** Keeps a request at about 1 MiB if each nack has the longest error text. */
const SETTLEMENTS_MAX = 1_024;

export interface Nack {
  delayMs?: number;
  reject?: boolean;
  error: string;
}

export interface Lease {
  readonly inbox: Inbox;
  /** What a transaction needs to ack the message. */
  readonly source: { queue: string; group: string; run?: GroupRun };
  readonly offset: bigint;
  readonly message: Message;
  readonly publishedAtMs: bigint;
  attempt: number;
  /** Without `nack`, it is an ack. */
  settlement?: { nack?: Nack; answer: Deferred; wasSent: boolean; deferrable: boolean };
}

/** The stream's credit bounds its size. */
export class Inbox {
  /** Notified when there may be something to send. */
  readonly changed = new Condition();
  readonly #held = new Map<bigint, Lease>();
  readonly #unanswered = new Map<bigint, { leases: Lease[]; isRenewal: boolean; deferrable?: boolean }>();
  readonly #unsent: Lease[] = [];
  #settleId = 0n;
  #source?: Lease["source"];
  #consumerId = 0n;
  #groupConsumers = 0;
  #refusal?: SkeinError;

  constructor(
    readonly queue: string,
    readonly group: string,
    readonly partition: number | undefined,
    /** The messages that the application has not seen, oldest first. All partitions share it. */
    readonly prefetched: Set<Lease>,
  ) {}

  get isEmpty(): boolean {
    return this.#held.size === 0 && this.isAnswered;
  }

  get isAnswered(): boolean {
    return this.#unsent.length === 0 && [...this.#unanswered.values()].every(({ isRenewal }) => isRenewal);
  }

  settle(lease: Lease, nack?: Nack, deferrable = false): Promise<void> {
    if (this.#refusal) throw this.#refusal;
    if (lease.settlement || this.#held.get(lease.offset) !== lease) throw leaseLost();
    lease.settlement = { nack, answer: new Deferred(), wasSent: false, deferrable };
    this.#unsent.push(lease);
    this.changed.notify();
    return lease.settlement.answer.promise;
  }

  refuseSettlements(error: SkeinError): void {
    this.#refusal ??= error;
  }

  nextSettle() {
    const isClosing = this.#refusal !== undefined;
    // Any request that is not deferrable, even an empty one, ends the wait of those before it.
    const mustHurry = isClosing && this.#unanswered.get(this.#settleId)?.deferrable;
    if ((this.#unsent.length === 0 && !mustHurry) || this.#unanswered.size >= IN_FLIGHT_MAX) return undefined;
    const leases = this.#unsent.splice(0, SETTLEMENTS_MAX);
    const deferrable = !isClosing && this.#unanswered.size < DEFERRED_MAX
      && leases.every(({ settlement }) => settlement!.deferrable && !settlement!.wasSent);
    for (const { settlement } of leases) settlement!.wasSent = true;
    this.#unanswered.set(++this.#settleId, { leases, isRenewal: false, deferrable });
    const nacks = leases.filter(nackOf).map((lease) => ({ offsets: rangesOf([lease])[0], ...nackOf(lease) }));
    return { settleId: this.#settleId, acks: rangesOf(leases.filter((lease) => !nackOf(lease))), nacks, deferrable };
  }

  nextRenewal() {
    const leases = [...this.#held.values()].filter(({ settlement }) => !settlement?.wasSent);
    if (leases.length === 0 || this.#unanswered.size >= 2 * IN_FLIGHT_MAX) return undefined;
    this.#unanswered.set(++this.#settleId, { leases, isRenewal: true });
    return { settleId: this.#settleId, extends: rangesOf(leases).map((offsets) => ({ offsets })) };
  }

  toLeave() {
    return { seen: rangesOf([...this.#held.values()].filter((lease) => !this.prefetched.has(lease))) };
  }

  toResume() {
    if (!this.#source) return undefined;
    const held = [...this.#held.values()];
    // A nack that took effect leaves its message open, so the node must tell it from a later delivery.
    const returned = held.filter(wasReturned).map((each) => ({ offsets: rangesOf([each])[0], attempt: each.attempt }));
    const { run } = this.#source;
    return { held: rangesOf(held), returned, run, consumerId: this.#consumerId, groupConsumers: this.#groupConsumers };
  }

  receive(response: ConsumeResponse): void {
    if (response.subscribed) this.#resume(response.subscribed);
    this.#groupConsumers = response.groupConsumers || this.#groupConsumers;
    for (const result of response.settled) this.#answer(result);
    for (const batch of response.deliveries) this.#deliver(batch);
    this.changed.notify();
  }

  /** Gives up all messages and settlements. The next stream starts afresh. */
  lose({ reason, message }: SkeinError): void {
    for (const lease of this.#takeAll()) this.#end(lease, new SkeinError(reason, message, lease.settlement?.wasSent));
    this.#source = undefined;
  }

  #resume(subscribed: Subscribed): void {
    this.#source ??= { queue: this.queue, group: this.group, run: subscribed.run };
    this.#consumerId = subscribed.consumerId;
    const resumed = offsetsOf(subscribed.resumed);
    const [acked, dead] = [offsetsOf(subscribed.settled), offsetsOf(subscribed.givenUp)];
    for (const lease of this.#takeAll()) {
      if (resumed.has(lease.offset) && this.#held.get(lease.offset) === lease) {
        if (lease.settlement) this.#unsent.push(lease);
      } else {
        const isDone = acked.has(lease.offset) || wasReturned(lease) || (nackOf(lease) && dead.has(lease.offset));
        this.#end(lease, isDone ? undefined : leaseLost());
      }
    }
  }

  #answer({ settleId, failures }: SettleResult): void {
    const errors = new Map<bigint, SkeinError>();
    for (const { offsets, reason, message } of failures) {
      // The stream is about to end, and the next one tells what was settled.
      if (!offsets) return;
      const error = new SkeinError(Reason[reason] ?? "UNKNOWN", message, reason === Reason.OUTCOME_UNKNOWN);
      for (const offset of offsetsOf([offsets])) errors.set(offset, error);
    }
    const { leases = [], isRenewal } = this.#unanswered.get(settleId) ?? {};
    this.#unanswered.delete(settleId);
    for (const lease of leases) {
      const error = errors.get(lease.offset);
      if (!isRenewal || (error && this.prefetched.has(lease))) this.#end(lease, error);
    }
  }

  #deliver({ firstOffset, attempt, publishedAtMs, batch }: DeliveryBatch): void {
    for (const [at, message] of batch?.messages.entries() ?? []) {
      const offset = firstOffset + BigInt(at);
      const earlier = this.#held.get(offset);
      if (earlier && !this.prefetched.delete(earlier) && !earlier.settlement?.wasSent) {
        // Its lease ran out, as after a blocked event loop. The application goes on with it under the new lease.
        earlier.attempt = attempt;
        continue;
      }
      const lease = { inbox: this, source: this.#source!, offset, message, publishedAtMs, attempt };
      this.#held.set(offset, lease);
      this.prefetched.add(lease);
    }
  }

  /** Forgets the requests of a lost stream. Returns every lease, also those that a redelivery has replaced. */
  #takeAll(): Set<Lease> {
    const sent = [...this.#unanswered.values()].flatMap(({ leases }) => leases);
    this.#unanswered.clear();
    return new Set([...sent, ...this.#unsent.splice(0), ...this.#held.values()]);
  }

  #end(lease: Lease, error?: SkeinError): void {
    if (this.#held.get(lease.offset) === lease) this.#held.delete(lease.offset);
    this.prefetched.delete(lease);
    if (error) lease.settlement?.answer.reject(error);
    else lease.settlement?.answer.resolve();
  }
}

function nackOf(lease: Lease): Nack | undefined {
  return lease.settlement?.nack;
}

function wasReturned({ settlement }: Lease): boolean {
  return Boolean(settlement?.wasSent && settlement.nack && !settlement.nack.reject);
}

function leaseLost(): SkeinError {
  return new SkeinError("LEASE_LOST", "the message is not held any more: it was settled, given up or redelivered");
}
