// Which page each address leads to.

import { clusterView } from "./cluster.js";
import { connectionView, connectionsView } from "./connections.js";
import { groupView } from "./group.js";
import { groupsView, kafkaGroupsView, stuckGroupsView } from "./groups.js";
import { ApiError } from "./http.js";
import { kafkaGroupView } from "./kafka-group.js";
import { namespacesView } from "./namespaces.js";
import { overviewView } from "./overview.js";
import { policiesView } from "./policies.js";
import { queueView } from "./queue.js";
import { queuesView } from "./queues.js";
import { isAdmin, isMonitor, session } from "./session.js";
import { topicView } from "./topic.js";
import { topicsView } from "./topics.js";
import { transactionsView } from "./transactions.js";
import { userView } from "./user.js";
import { usersView } from "./users.js";

/** @import { Icon } from "./icons.js" */
/** @import { View } from "./page.js" */
/**
 * @typedef {object} Section
 * @property {string} name The first part of its addresses.
 * @property {View[]} views By the number of names that follow.
 * @property {string} [label] Its entry in the navigation.
 * @property {Icon} [icon]
 * @property {string[]} [also] Other sections that this entry stands for.
 * @property {() => boolean} [isOffered]
 */

const hasAccess = () => session.namespaces.length > 0;

/** @type {Section[]} */
export const SECTIONS = [
  { name: "", label: "Overview", icon: "overview", views: [overviewView] },
  { name: "queues", label: "Queues", icon: "queue", views: [queuesView, queueView, groupView], isOffered: hasAccess },
  { name: "topics", label: "Topics", icon: "topic", views: [topicsView, topicView], isOffered: hasAccess },
  {
    name: "groups", label: "Groups", icon: "groups", views: [groupsView], also: ["kafka", "stuck"],
    isOffered: hasAccess,
  },
  { name: "kafka", views: [kafkaGroupsView, kafkaGroupView] },
  { name: "stuck", views: [stuckGroupsView] },
  { name: "transactions", label: "Transactions", icon: "transaction", views: [transactionsView], isOffered: hasAccess },
  {
    name: "connections", label: "Connections", icon: "connection", views: [connectionsView, connectionView],
    isOffered: isMonitor,
  },
  { name: "cluster", label: "Cluster", icon: "cluster", views: [clusterView] },
  { name: "policies", label: "Policies", icon: "policy", views: [policiesView], isOffered: hasAccess },
  { name: "namespaces", label: "Namespaces", icon: "namespace", views: [namespacesView], isOffered: isMonitor },
  { name: "users", label: "Users", icon: "user", views: [usersView, userView], isOffered: isAdmin },
];

/** @type {(parts: string[]) => [View, string[]]} */
export function resolve([first = "", ...names]) {
  const view = SECTIONS.find(({ name }) => name === first)?.views[names.length];
  return [view ?? (() => Promise.reject(new ApiError(404, "", "the console has no such page"))), names];
}
