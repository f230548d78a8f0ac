// Remembers this tab's recent readings for charts. They are finer than what nodes record.

/** @typedef {{ atMs: number, value: number }} Point */

/** How far back charts go. */
export const SPAN_MS = 60 * 60_000;
/** How long the tab's own readings are kept. */
export const RECENT_MS = 5 * 60_000;
/** Readings that are further apart are not joined: nothing is known about the time between them. */
export const GAP_MS = 25_000;
/** Readings that come sooner after the last one are skipped, since their rates would be noise. */
const STEP_MS = 1500;
/** A rate is the mean over this time, which hides that nodes cache their totals. */
const RATE_MS = 7000;
/** The series of a few pages of queues. Those that were read longest ago are forgotten. */
const SERIES_MAX = 1000;

/** @type {Map<string, Point[]>} */
const series = new Map();

/**
 * Adds a reading, unless it is unknown, and returns the series.
 * @type {(key: string[], value: number | undefined, atMs?: number) => Point[]}
 */
export function gauge(key, value, atMs = Date.now()) {
  const name = JSON.stringify(key);
  const points = (series.get(name) ?? []).filter((point) => point.atMs >= atMs - RECENT_MS);
  if (value !== undefined && atMs - (points.at(-1)?.atMs ?? -Infinity) >= STEP_MS) points.push({ atMs, value });
  series.delete(name);
  series.set(name, points);
  if (series.size > SERIES_MAX) series.delete(series.keys().next().value ?? "");
  return points;
}

/**
 * Adds a reading of a total, and returns its growth per second. A total falls when a leader changes or a queue is
 * deleted; such a step says nothing about the rate, and is left out.
 * @type {(key: string[], total: number | undefined, atMs?: number) => Point[]}
 */
export function counter(key, total, atMs) {
  const points = gauge(key, total, atMs);
  const steps = points.slice(1)
    .map((to, at) => ({ atMs: to.atMs, ms: to.atMs - points[at].atMs, growth: to.value - points[at].value }))
    .filter((step) => step.growth >= 0 && step.ms <= GAP_MS);
  return steps.map(({ atMs }, at) => {
    let [growth, ms] = [0, 0];
    for (let back = at; back >= 0 && steps[back].atMs > atMs - RATE_MS; back--) {
      growth += steps[back].growth;
      ms += steps[back].ms;
    }
    return { atMs, value: (growth * 1000) / ms };
  });
}

/**
 * Adds the points that nodes have recorded for the times at which the tab took no readings.
 * @type {(live: Point[], recorded: Point[]) => Point[]}
 */
export function backfill(live, recorded) {
  const missed = recorded.filter(({ atMs }) => !live.some((point) => Math.abs(point.atMs - atMs) < 2 * STEP_MS));
  return [...missed, ...live].sort((a, b) => a.atMs - b.atMs);
}

/** @type {(points: Point[]) => number | undefined} */
export function latest(points) {
  const last = points.at(-1);
  return last && Date.now() - last.atMs <= GAP_MS ? last.value : undefined;
}
