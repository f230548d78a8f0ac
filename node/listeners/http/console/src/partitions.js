// Lists a queue with partitions once, with their sums. Nodes list each partition by itself.

import { listQueues } from "./api.js";
import { PAGE_SIZE } from "./paging.js";

const FURTHER_PAGE_SIZE = 500;
/** Bounds what one refresh costs. A page of queues with many partitions is shorter, but has one whole. */
const CALLS_MAX = 3;

/** @type {(queue: Queue) => boolean} */
export const isPartition = ({ settings, queue_id }) => settings.partitions > 0 && queue_id !== 0;

/** @type {(queue: Queue) => boolean} */
export const hasPartitions = ({ settings, queue_id }) => settings.partitions > 0 && queue_id === 0;

/** @type {(queue: Queue) => string} */
export const wholeName = (queue) => (isPartition(queue) ? queue.name.replace(/\/\d+$/, "") : queue.name);

/**
 * Returns a page of queues, and what the next one comes after.
 * @type {(contains: string, after: string) => Promise<{ queues: Queue[], next?: string }>}
 */
export async function listWholeQueues(contains, after) {
  /** @type {Map<string, Queue>} */
  const found = new Map();
  let beforeLast = after;
  for (let calls = 0; calls < CALLS_MAX || found.size === 1; calls++) {
    const page_size = calls === 0 ? PAGE_SIZE + 1 : FURTHER_PAGE_SIZE;
    const { queues, more } = await listQueues({ contains, after, page_size });
    for (const queue of queues) {
      // A search for some partitions, such as orders/1, finds those alone.
      const name = wholeName(queue).includes(contains) ? wholeName(queue) : queue.name;
      const known = found.get(name);
      if (!known && found.size === PAGE_SIZE) return { queues: [...found.values()], next: after };
      if (!known) beforeLast = after;
      const counts = known ? addCounts(known.counts, queue.counts) : queue.counts;
      found.set(name, name === queue.name ? queue : { ...queue, name, queue_id: 0, counts });
      after = queue.name;
    }
    if (!more) return { queues: [...found.values()] };
  }
  // The last queue may have further partitions.
  const queues = [...found.values()];
  return queues.length > 1 ? { queues: queues.slice(0, -1), next: beforeLast } : { queues, next: after };
}

/** @type {(a: Queue["counts"], b: Queue["counts"]) => Queue["counts"]} */
function addCounts(a, b) {
  if (!a || !b) return null;
  const groups = new Map(a.groups.map((group) => [group.name, group]));
  for (const group of b.groups) {
    const known = groups.get(group.name);
    groups.set(group.name, !known ? group : {
      ...known,
      unacked_messages: known.unacked_messages + group.unacked_messages,
      parked_messages: known.parked_messages + group.parked_messages,
      dead_lettered_total: known.dead_lettered_total + group.dead_lettered_total,
      oldest_unacked_at_ms: oldestUnacked([known, group]),
    });
  }
  return {
    messages: a.messages + b.messages,
    bytes: a.bytes + b.bytes,
    published_total: a.published_total + b.published_total,
    groups: [...groups.values()],
  };
}

/** @type {(groups: Group[]) => number} */
export const oldestUnacked = (groups) =>
  groups.map((group) => group.oldest_unacked_at_ms).filter(Boolean).sort((a, b) => a - b)[0] ?? 0;
