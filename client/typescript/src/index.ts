// The public interface of the package.

export { type CallOptions, type Client, connect } from "./client.js";
export type { ConnectOptions, Logger } from "./config.js";
export type { ConsumeOptions, Consumer } from "./consumer.js";
export type { Delivery, Received } from "./delivery.js";
export { ErrorReply, Reject, RetryAfter, SkeinError } from "./errors.js";
export { Message, type NewMessage, type Sendable } from "./message.js";
export type { Producer, ProducerOptions } from "./producer.js";
export type { QueueSettings } from "./queues.js";
export type { RequestOptions } from "./requester.js";
export { Transaction } from "./transaction.js";
export { type Job, type ProcessHandler, type ServeHandler, testJob } from "./handlers.js";
export type { WorkerOptions } from "./worker.js";
