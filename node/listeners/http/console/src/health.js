// Puts the health of nodes and of their links into words.

/** @typedef {{ summary: string, text: string, tone: import("./widgets.js").Tone }} Finding */

/**
 * What is wrong with these running nodes and the links between them, the worst first.
 * @type {(nodes: NodeHealth[]) => Finding[]}
 */
export const findings = (nodes) => [...ofLinks(nodes), ...nodes.flatMap(ofNode)]
  .sort((one, other) => Number(other.tone === "bad") - Number(one.tone === "bad"));

/** @type {(node: NodeHealth) => Finding[]} */
function ofNode({ node_id: id, verdict, symptoms, description }) {
  if (verdict === "VERDICT_SICK") {
    const text = `Node ${id} is sick${description && `: ${description}`}.`;
    return [{ summary: `Node ${id} sick`, text, tone: "bad" }];
  }
  if (description) {
    const tone = symptoms.includes("SYMPTOM_DISK_STALLED") ? "bad" : "warn";
    return [{ summary: `Node ${id} degraded`, text: `Node ${id}: ${description}.`, tone }];
  }
  const text = `Node ${id} is recovering: it gets no leaders until it has been well for a while.`;
  return verdict === "VERDICT_RECOVERING" ? [{ summary: `Node ${id} recovering`, text, tone: "warn" }] : [];
}

/**
 * Both ends report a link, and the worse report counts.
 * @type {(nodes: NodeHealth[]) => Finding[]}
 */
const ofLinks = (nodes) => nodes.flatMap((one, at) => nodes.slice(at + 1).flatMap((other) => {
  const reports = [[one, other], [other, one]].flatMap(([from, to]) =>
    from.links.filter((link) => link.node_id === to.node_id && link.state !== "LINK_STATE_UP"));
  if (reports.length === 0) return [];
  const isDown = reports.some((link) => link.state === "LINK_STATE_DOWN");
  const relay = reports.find((link) => link.relay_node_id)?.relay_node_id;
  const what = isDown ? "cannot reach each other" : "have a link that loses or delays packets";
  const text = `Nodes ${one.node_id} and ${other.node_id} ${what}.${relay ? ` Node ${relay} relays.` : ""}`;
  return [{ summary: `Link ${one.node_id}–${other.node_id} ${isDown ? "down" : "lossy"}`, text, tone: "warn" }];
}));
