// Tells a queue with partitions from its partitions.

/** @type {(queue: Queue) => boolean} */
export const isPartition = ({ settings, queue_id }) => settings.partitions > 0 && queue_id !== 0;

/** @type {(queue: Queue) => boolean} */
export const hasPartitions = ({ settings, queue_id }) => settings.partitions > 0 && queue_id === 0;

/** @type {(queue: Queue) => string} */
export const wholeName = (queue) => (isPartition(queue) ? queue.name.replace(/\/\d+$/, "") : queue.name);

/** @type {(groups: Group[]) => number} */
export const oldestUnacked = (groups) =>
  groups.map((group) => group.oldest_unacked_at_ms).filter(Boolean).sort((a, b) => a - b)[0] ?? 0;
