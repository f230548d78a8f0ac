// A consumer group's page: why it waits, its oldest unacked messages, and its consumers.

import { change, getGroup, getQueue, listUnacked } from "./api.js";
import { backlogOf, groupState, ownGroup } from "./backlogs.js";
import { chart } from "./chart.js";
import { connectionsLink } from "./connections.js";
import { skippingWarning } from "./deletion.js";
import { ask, confirm } from "./dialog.js";
import { input } from "./fields.js";
import { age, count, plural, size } from "./format.js";
import { counter, gauge } from "./history.js";
import { attempt, path } from "./http.js";
import { PAGE_SIZE, pager } from "./paging.js";
import { isOldest, parsePosition, positionField } from "./position.js";
import { readHistory } from "./recorded.js";
import { go, href, may, namespace, parameter } from "./router.js";
import { unackedCard } from "./unacked.js";
import { PAUSED, waitNotice } from "./waits.js";
import { amount, badge, button, card, code, columns, heading, link, notice, row, stats, table } from "./widgets.js";

/** @import { Child } from "./dom.js" */

/** @type {import("./page.js").View} */
export async function groupView(page, queue, name) {
  const space = namespace();
  const [{ group, consumers, waits }, backlog, withHistory, unacked] = await Promise.all([
    getGroup(queue, name),
    backlogOf(queue),
    readHistory(page, { queue, group: name }),
    may("consume", queue) && attempt(listUnacked(queue, name)),
  ]);
  const isPaused = waits.some(({ reason }) => reason === PAUSED);
  /** @type {(keep: typeof gauge, label: string, value: number) => import("./chart.js").Series} */
  const series = (keep, label, value) => withHistory([label, keep([space, queue, name, label], value)]);
  const parkedTab = href(["queues", queue], { tab: "parked", group: name });
  return [
    heading(name, {
      crumbs: [link(href(["queues"]), "Queues"), link(href(["queues", queue]), queue)],
      about: ["Consumer group", groupState(ownGroup(backlog, name)), group.filter && code(group.filter)],
      actions: may("consume", queue) && [
        button(isPaused ? "Resume" : "Pause", () => pause(queue, name, isPaused), isPaused ? "primary" : undefined),
        button("Set filter", () => setFilter(queue, group)),
        button("Seek", () => seek(queue, name)),
        button("Delete", () => remove(queue, group), "danger"),
      ],
    }),
    stats([
      ["Unacked", count(group.unacked_messages), `oldest: ${age(group.oldest_unacked_at_ms)}`],
      ["Ready", count(group.ready_messages), `${count(group.delayed_messages)} delayed`],
      ["Leased", count(group.leased_messages), plural(group.consumers, "consumer")],
      ["Parked", count(group.parked_messages), "out of attempts", group.parked_messages > 0 && "warn"],
      ["Dead-lettered", count(group.dead_lettered_total), `${count(group.dropped_total)} dropped`],
    ]),
    waits.map((wait) => waitNotice(wait, queue)),
    columns(
      chart("Messages per second", [
        series(counter, "Delivered", group.delivered_total),
        series(counter, "Acked", group.acked_total),
        series(counter, "Dead-lettered", group.dead_lettered_total),
        series(counter, "Dropped", group.dropped_total),
      ]),
      chart("Depth", [
        series(gauge, "Unacked", group.unacked_messages),
        series(gauge, "Leased", group.leased_messages),
      ])),
    group.parked_messages > 0 && may("consume", queue) &&
      notice("accent", "Parked messages wait for you to ", link(parkedTab, "inspect and redrive them"), "."),
    unacked && unackedCard(queue, name, unacked),
    consumerTable(queue, name, consumers),
  ];
}

/** @type {(value?: string | null) => HTMLElement} */
export const filterField = (value) =>
  input("Filter", "filter", {
    value: value ?? "",
    placeholder: "all messages",
    hint: "Such as: key ~ orders.*.failed and header.region = eu",
  });

/** @type {(queue: string) => void} */
export function createGroup(queue) {
  const content = [input("Name", "group", { required: true }), positionField("Start from", "first"), filterField()];
  ask(`Create a group of ${queue}`, "Create", content, async (entered) => {
    const group = entered.text("group");
    const body = { group, position: parsePosition(entered.text("position")), filter: entered.text("filter") };
    /** @type {{ created: boolean }} */
    const { created } = await change("POST", path`/queues/${queue}/groups`, body);
    if (!created) throw new Error(`a group named "${group}" exists already`);
    return `Created ${group}`;
  }, (entered) =>
    (entered.text("filter") !== "" || !isOldest(entered.text("position"))) && skipping(queue, entered.text("group")));
}

/** @type {(queue: string, group: string) => Promise<string | false>} */
const skipping = async (queue, group) => skippingWarning((await getQueue(queue)).queue, group);

/** @type {(queue: string, group: string, consumers: Consumer[]) => Child} */
function consumerTable(queue, group, consumers) {
  const from = Number(parameter("after")) || 0;
  const to = Math.min(from + PAGE_SIZE, consumers.length);
  return card("Consumers", false,
    table(consumers.slice(from, to), ({ name }) => name, "No consumer is connected.", [
      ["Name and address", ({ name, standby }) =>
        row(connectionsLink(name, { queue, group, consumer: name }), standby && badge("stands by"))],
      ["#Leased", (consumer) => amount(consumer.leased_messages)],
      ["#Credit", (consumer) => count(consumer.credit_messages)],
      ["#Leased size", (consumer) => size(consumer.leased_bytes)],
      ["#Priority", (consumer) => consumer.priority],
    ]),
    pager(plural(consumers.length, "consumer"), to < consumers.length && String(to)));
}

/** @type {(queue: string, group: Group) => void} */
const setFilter = (queue, { name, filter }) =>
  ask(`Filter of ${name}`, "Save",
    [filterField(filter), notice("warn", "Messages that do not match count as acked, and may then be deleted.")],
    (entered) => change("PATCH", path`/queues/${queue}/groups/${name}`, { filter: entered.text("filter") }),
    (entered) => entered.text("filter") !== "" && skipping(queue, name));

/** @type {(queue: string, name: string, resume: boolean) => void} */
function pause(queue, name, resume) {
  const [verb, effect] = resume
    ? ["Resume", "Its consumers get messages again."]
    : ["Pause", "Its consumers stay connected and can settle their leased messages, but get no more."];
  ask(`${verb} ${name}?`, verb, effect, async () => {
    await change("POST", path`/queues/${queue}/groups/${name}/pause`, { resume });
    return `${verb}d ${name}`;
  });
}

/** @type {(queue: string, name: string) => void} */
function seek(queue, name) {
  const warning = "Earlier messages count as acked, and may then be deleted. Consumers lose what they hold.";
  ask(`Move ${name}`, "Seek", [positionField("Continue from", ""), notice("warn", warning)], async (entered) => {
    const position = parsePosition(entered.text("position"));
    await change("POST", path`/queues/${queue}/groups/${name}/seek`, { position });
    return `Moved ${name}`;
  }, (entered) => !isOldest(entered.text("position")) && skipping(queue, name));
}

/** @type {(queue: string, group: Group) => void} */
const remove = (queue, { name, unacked_messages: unacked }) =>
  confirm(`Delete the group ${name}?`, "Delete",
    `It has ${plural(unacked, "unacked message")}. Messages that only this group still needs may be deleted for good.`,
    async () => {
      await change("DELETE", path`/queues/${queue}/groups/${name}`);
      go(href(["queues", queue]));
      return `Deleted ${name}`;
    });
