// The routes that the console reads, with their types, and the call that changes things.

import { call, path } from "./http.js";
import { namespace } from "./router.js";

/** @import { Query } from "./http.js" */

/** @type {<T>(route: string, query?: Query) => Promise<T>} */
const read = (route, query) => call("GET", route, { query: { namespace: namespace(), ...query } });

/**
 * Changes something in the current namespace.
 * @type {<T>(method: "POST" | "PUT" | "PATCH" | "DELETE", route: string, body?: object, query?: Query) => Promise<T>}
 */
export const change = (method, route, body, query) =>
  call(method, route, { body, query: { namespace: namespace(), ...query } });

/** @type {() => Promise<Overview>} */
export const getOverview = () => read("/overview");

/** @type {(query: Query) => Promise<{ queues: Queue[], more: boolean }>} */
export const listQueues = (query) => read("/queues", query);

/** @type {(name: string) => Promise<{ queue: Queue }>} */
export const getQueue = (name) => read(path`/queues/${name}`);

/** @type {(queue: string, group: string) => Promise<{ group: Group, consumers: Consumer[], waits: Wait[] }>} */
export const getGroup = (queue, group) => read(path`/queues/${queue}/groups/${group}`);

/** @type {(queue: string, group: string) => Promise<{ messages: UnackedMessage[] }>} */
export const listUnacked = (queue, group) => read(path`/queues/${queue}/groups/${group}/unacked`);

/** @type {(queue: string, query: Query) => Promise<{ messages: Message[], more: boolean, cursor: string }>} */
export const browse = (queue, query) => read(path`/queues/${queue}/messages`, query);

/** @type {(queue: string, query: Query) => Promise<SearchPart>} */
export const searchMessages = (queue, query) => read(path`/queues/${queue}/search`, query);

/** @type {(query: Query) => Promise<{ topics: Topic[], more: boolean }>} */
export const listTopics = (query) => read("/topics", query);

/** @type {(name: string) => Promise<{ topic: Topic }>} */
export const getTopic = (name) => read(path`/topics/${name}`);

/** @type {(query: Query) => Promise<{ bindings: DeclaredBinding[], more: boolean }>} */
export const listBindings = (query) => read("/declarations/bindings", query);

/** @type {() => Promise<{ policies: Policy[] }>} */
export const listPolicies = () => read("/policies");

/** @type {(query: Query) => Promise<{ groups: KafkaGroup[], more: boolean }>} */
export const listKafkaGroups = (query) => read("/kafka-groups", query);

/** @type {(name: string) => Promise<KafkaGroupDetails>} */
export const getKafkaGroup = (name) => read(path`/kafka-groups/${name}`);

/** @type {(query: Query) => Promise<BacklogPage>} */
export const listBacklogs = (query) => read("/backlogs", query);

/** @type {(of: Query) => Promise<{ connections: ConnectionTraffic[], total: number, missing_node_ids: number[] }>} */
export const listConnections = (of) => read("/connections/traffic", of);

/** @type {(of: Query) => Promise<{ transactions: OpenTransaction[], total: number, missing_shard_ids: number[] }>} */
export const listTransactions = (of) => read("/transactions", of);

/** @type {(query: Query) => Promise<{ points: HistoryPoint[], now_ms: number }>} */
export const getHistory = (query) => read("/history", query);

/** @type {() => Promise<ClusterEvents>} */
export const listEvents = () => call("GET", "/cluster/events");

/** @type {() => Promise<Placement>} */
export const getPlacement = () => call("GET", "/cluster/placement");

/** @type {() => Promise<Archive>} */
export const getArchive = () => call("GET", "/cluster/archive");

/** @type {() => Promise<Invitations>} */
export const listInvitations = () => call("GET", "/invitations");

/** @type {() => Promise<Security>} */
export const getSecurity = () => call("GET", "/security");

/** @type {() => Promise<{ namespaces: DefaultQueueType[] }>} */
export const listDefaultQueueTypes = () => call("GET", "/default-queue-types");

/** @type {(query: Query) => Promise<{ users: User[], more: boolean }>} */
export const listUsers = (query) => call("GET", "/users", { query });

/** @type {(name: string) => Promise<{ user: User }>} */
export const getUser = (name) => call("GET", path`/users/${name}`);
