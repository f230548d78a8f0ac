// The parts of the HTTP API's JSON that the console reads. proto/schema explains the fields.

type Bytes = string | { hex: string };
type Counts<Names extends string> = Record<Names, number>;

// Access to JSON's source text, which TypeScript's library lacks.
interface JSON {
  parse(text: string, reviver: (key: string, value: unknown, context?: { source?: string }) => unknown): any;
  rawJSON(text: string): unknown;
}

interface ClusterNode extends Counts<"node_id" | "feature_level"> {
  grpc_address: string;
  http_address: string;
  reachable: boolean;
  low_on_disk: boolean;
  drained: boolean;
  standing: string;
  version: string;
}

interface NodePlacement extends Counts<"node_id" | "stored_bytes" | "free_bytes" | "replica_count"> {
  zone: string;
  dead: boolean;
  reporting: boolean;
}

interface ReplicaMove extends Counts<"shard_id" | "copied_bytes" | "total_bytes"> {
  reason: string;
  from_node_ids: number[];
  to_node_ids: number[];
  activity: string;
}

interface Placement extends Counts<"layout_version" | "formed_shard_count" | "desired_shard_count" | "pause_left_ms"> {
  nodes: NodePlacement[];
  moves: ReplicaMove[];
  blocked_repairs: { node_id: number; description: string }[];
  tolerance: Counts<"node_failures" | "zone_count"> & {
    survives_zone_loss: boolean;
    unavailable_shard_ids: number[];
    critical_zones: { zone: string; shard_ids: number[] }[];
    zoneless_node_ids: number[];
  };
  planning: boolean;
}

interface Shard extends Counts<"shard_id" | "leader_node_id" | "term"> {
  replica_node_ids: number[];
  learner_node_ids: number[];
  behind_node_ids: number[];
  activity: string;
}

interface Topology extends Counts<"answering_node_id" | "shard_replicas" | "feature_level"> {
  cluster_id: string;
  nodes: ClusterNode[];
  shards: Shard[];
  feature_level_waits_for: string;
}

interface NodeHealth {
  node_id: number;
  verdict: string;
  symptoms: string[];
  description: string;
  links: ({ state: string } & Counts<"node_id" | "relay_node_id">)[];
}

interface Archive extends Counts<"restorable_at_ms" | "lag_ms"> {
  enabled: boolean;
  problem: string;
}

interface Security {
  authentication_required: boolean;
  warnings: { node_id: number; text: string }[];
}

interface Invitation extends Counts<"node_id" | "expires_at_ms" | "used_at_ms"> {
  state: string;
  used_from: string;
  with_ca_key: boolean;
  ca_key_sent: boolean;
}

interface Invitations {
  invitations: Invitation[];
  ca_key: { node_ids: number[]; unknown_node_ids: number[] } | null;
}

interface Overview
  extends Counts<"queues" | "groups" | "consumers" | "messages" | "bytes" | "unacked_messages" | "parked_messages"> {
  rates: Counts<"published" | "delivered" | "acked" | "dropped"> | null;
  deepest_queues: ({ name: string } & Counts<"backlog_messages" | "messages" | "bytes" | "consumers">)[];
  missing_shard_ids: number[];
}

interface Connection extends Counts<"node_id" | "connected_at_ms"> {
  address: string;
  user: string;
  namespace: string;
  client_name: string;
  tls: boolean;
}

type Throughput = Counts<"messages" | "bytes" | "messages_per_second" | "bytes_per_second">;
type ConnectionUse = Record<"kind" | "namespace" | "name" | "group" | "consumer", string>;

interface ConnectionTraffic extends Record<"inbound" | "outbound", Throughput> {
  id: string;
  protocol: string;
  connection: Connection;
  uses: ConnectionUse[];
  more_uses: boolean;
}

interface HistoryPoint extends Counts<"at_ms" | "messages" | "unacked_messages" | "parked_messages"> {
  rates: Overview["rates"];
  partial: boolean;
}

interface ClusterEvents extends Counts<"observer_node_id" | "since_ms"> {
  events: { at_ms: number; severity: string; text: string }[];
}

interface BacklogPage {
  queues: QueueBacklog[];
  more: boolean;
  missing_shard_ids: number[];
  totals: Counts<"queues" | "stuck_groups" | "paused_groups"> | null;
}

interface QueueBacklog extends Counts<"backlog_messages" | "consumers" | "published_per_s"> {
  name: string;
  groups: GroupBacklog[];
  details: Queue | null;
}

interface UnackedMessage extends Counts<"offset" | "published_at_ms" | "attempts" | "due_at_ms"> {
  partition: number | null;
  key: Bytes;
  state: string;
  consumer: string;
  error: string;
}

interface GroupBacklog extends Counts<"backlog_messages" | "consumers"> {
  name: string;
  kafka: boolean;
  stuck: string;
  transaction_id: string;
}

interface OpenTransaction extends Counts<"age_ms" | "timeout_ms"> {
  id: string;
  owner: string;
  kafka: boolean;
  state: string;
  queues: string[];
}

interface QueueSettings extends Record<string, unknown> {
  partitions: number;
  dead_letter_queue: string;
  dead_letter_route: { topic: string; key: Bytes | null; hold_unroutable: boolean } | null;
  compaction: { tombstone_ms: number | null; min_lag_ms: number } | null;
  kafka_config: Record<string, string>;
  retention: string;
}

interface Queue extends Counts<"queue_id" | "shard_id" | "leader_node_id"> {
  name: string;
  settings: QueueSettings;
  counts: (Counts<"messages" | "bytes" | "published_total"> & { groups: Group[] }) | null;
  declaration:
    { durable: boolean; exclusive: boolean; auto_delete: boolean; arguments: Record<string, unknown> | null } | null;
}

interface Group
  extends Counts<"unacked_messages" | "leased_messages" | "ready_messages" | "delayed_messages" | "parked_messages">,
    Counts<"consumers" | "oldest_unacked_at_ms" | "dead_lettered_total" | "dropped_total">,
    Counts<"delivered_total" | "acked_total" | "dead_letters_waiting"> {
  name: string;
  filter: string | null;
}

interface Consumer extends Counts<"leased_messages" | "leased_bytes" | "credit_messages" | "priority"> {
  name: string;
  standby: boolean;
}

interface Wait extends Counts<"messages" | "next_due_at_ms"> {
  reason: string;
}

interface Message extends Counts<"offset" | "published_at_ms"> {
  body: Bytes;
  key?: Bytes;
  headers?: Record<string, Bytes>;
  partition?: number;
  parked_at_ms?: number;
  deaths?: { queue: string; reason: string; count: number }[];
  amqp?: { headers?: Record<string, unknown>; [property: string]: unknown };
  [property: string]: unknown;
}

interface SearchPart extends Counts<"scanned_messages" | "remaining_messages"> {
  messages: Message[];
  more: boolean;
  cursor: string;
}

interface Topic {
  name: string;
  alternate_queue: string;
  bindings: { queue: string; filter: string | null }[];
  declaration: { routing: string } | null;
}

interface DeclaredBinding {
  source: string;
  destination: string;
  to_topic: boolean;
  key: Bytes;
  arguments: object | null;
}

interface Policy {
  name: string;
  pattern: string;
  apply_to: string;
  priority: number;
  definition: object | null;
}

interface KafkaGroup extends Counts<"members" | "lag" | "coordinator_node_id"> {
  name: string;
  state: string;
  protocol: string;
}

interface KafkaGroupDetails {
  group: KafkaGroup;
  members: {
    member_id: string;
    client_id: string;
    client_host: string;
    assignments: { queue: string; partitions: number[] }[];
  }[];
  offsets: ({ queue: string } & Counts<"partition" | "committed_at_ms"> &
    Record<"committed_offset" | "end_offset" | "lag", number | null>)[];
  truncated: boolean;
}

interface KafkaOffsetReset extends Counts<"partition" | "offset" | "end_offset"> {
  previous_offset: number | null;
}

type Quota = Record<string, number>;

interface Permission extends Record<"configure" | "publish" | "consume", string[]> {
  namespace: string;
  regex: boolean;
}

interface User {
  name: string;
  role: string;
  has_password: boolean;
  permissions: Permission[];
  tokens: ({ name: string } & Counts<"created_at_ms" | "expires_at_ms">)[];
  quota: Quota | null;
}

interface Namespace {
  name: string;
  quota: Quota | null;
  queues: number;
}

interface DefaultQueueType {
  name: string;
  default_queue_type: string;
}
