// The namespace's unfinished transactions, the oldest first.

import { change, listTransactions } from "./api.js";
import { confirm } from "./dialog.js";
import { h } from "./dom.js";
import { count, duration, plural, roughly, words } from "./format.js";
import { path } from "./http.js";
import { PAGE_SIZE } from "./paging.js";
import { href, parameter } from "./router.js";
import { isAdmin } from "./session.js";
import { named } from "./topology.js";
import { badge, button, code, heading, link, muted, notice, panel, row, table } from "./widgets.js";

/** @import { Child } from "./dom.js" */

const OPEN = "OPEN_TRANSACTION_STATE_OPEN";
const QUEUES_SHOWN_MAX = 3;

/** @type {import("./page.js").View} */
export async function transactionsView() {
  const [queue, id] = ["queue", "id"].map(parameter);
  const { transactions, total, missing_shard_ids: missing } = await listTransactions({ queue, id, limit: PAGE_SIZE });
  return [
    heading("Transactions", { about: "Unfinished transactions of all protocols, the oldest first" }),
    missing.length > 0 &&
      notice("warn", `No leader answers for ${named("shard", missing)}: transactions may be missing.`),
    (id || queue) && notice("accent", id ? "Transaction " : "The transactions of ", code(id || queue), ". ",
      link(href(["transactions"]), "Show all")),
    total > transactions.length &&
      notice("accent", `These are the oldest ${count(transactions.length)} of ${plural(total, "transaction")}.`),
    panel(table(transactions, (each) => each.id, "No open transaction was found.", [
      ["Id", (each) => code(each.id)],
      ["Owner", ({ owner, kafka }) =>
        row(h("span", { class: "clip narrow", title: owner }, owner || muted("hidden")), kafka && badge("Kafka"))],
      ["State", ({ state }) => badge(words(state, "OPEN_TRANSACTION_STATE_"), state === OPEN ? "accent" : undefined)],
      ["Queues", someQueues],
      ["#Age", (each) => roughly(each.age_ms)],
      ["#Timeout", (each) => duration(each.timeout_ms)],
      ["_Actions", (each) => row(isAdmin() && each.state === OPEN && button("Abort", () => abort(each), "danger"))],
    ])),
  ];
}

/** @type {(transaction: OpenTransaction) => Child} */
const someQueues = ({ queues }) => [
  queues.slice(0, QUEUES_SHOWN_MAX).map((name) =>
    h("div", { class: "clip narrow" }, link(href(["queues", name]), name))),
  queues.length === 0 ? muted("–") : queues.length > QUEUES_SHOWN_MAX && muted("and others"),
];

/** @type {(transaction: OpenTransaction) => void} */
function abort({ id, owner, kafka }) {
  const consequence = [
    "The messages, acks and offsets in this transaction of ", code(owner), " are discarded. ",
    kafka ? "Its producer is fenced, and cannot commit them." : "Its commit may be attempted again.",
  ];
  confirm(`Abort transaction ${id}?`, "Abort transaction", consequence, async () => {
    await change("POST", path`/transactions/${id}/abort`, {});
    return `Aborted transaction ${id}`;
  });
}
