// The frame around the pages: navigation, the namespace switch, and the notice that the node does not answer.

import { actions, closeDialogs, toastArea } from "./dialog.js";
import { h, patch } from "./dom.js";
import { Entered, select } from "./fields.js";
import { clock } from "./format.js";
import { icon } from "./icons.js";
import { brand } from "./login.js";
import { Page } from "./page.js";
import { go, href, namespace, route } from "./router.js";
import { SECTIONS, resolve } from "./sections.js";
import { describe, session } from "./session.js";
import { cluster, health, members, watch } from "./topology.js";
import { button, link, notice } from "./widgets.js";

/** @import { Child } from "./dom.js" */

/** How soon the console learns of permissions and namespaces that someone else has changed. */
const DESCRIBE_MS = 15_000;
const THEME_KEY = "skein.theme";

/** @type {(signal: AbortSignal, onLogOut: () => unknown) => void} */
export function showShell(signal, onLogOut) {
  const [side, offline] = [h("div"), h("div", { class: "offline", role: "alert" })];
  const main = h("main", { tabindex: -1 });
  const skip = h("button", { class: "skip button", onclick: () => main.focus() }, "Skip to the page");
  document.body.replaceChildren(
    skip, h("div", { class: "shell" }, h("aside", { class: "side" }, side), h("div", {}, offline, main)), toastArea());

  let place = currentPlace();
  let page = new Page(main, ...resolve(route().parts));
  const draw = () => {
    patch(side, sidebar(onLogOut, draw));
    patch(offline, silence());
  };
  const update = () => describe().then(draw, draw);
  const navigate = () => {
    closeDialogs();
    draw();
    if (place === currentPlace()) return page.refresh();
    page.stop();
    [place, page] = [currentPlace(), new Page(main, ...resolve(route().parts))];
    // Arrow keys change a closed list at once, and the next press must still reach it.
    if (!(document.activeElement instanceof HTMLSelectElement)) main.focus({ preventScroll: true });
    scrollTo(0, 0);
  };
  addEventListener("hashchange", navigate, { signal });
  document.addEventListener("visibilitychange", () => document.hidden || page.refresh(), { signal });
  actions.addEventListener("change", () => [page.reload(), update()], { signal });
  const timer = setInterval(() => document.hidden || update(), DESCRIBE_MS);
  signal.addEventListener("abort", () => [page.stop(), clearInterval(timer)]);
  void watch(signal, () => [draw(), page.redraw()]);
  draw();
}

export function applyTheme() {
  document.documentElement.dataset.theme = localStorage.getItem(THEME_KEY) ?? "system";
}

const currentPlace = () => JSON.stringify([route().parts, namespace()]);

/** @type {(onLogOut: () => unknown, redraw: () => void) => Child} */
function sidebar(onLogOut, redraw) {
  const [current = ""] = route().parts;
  const names = [...new Set([...session.namespaces.map(({ name }) => name), namespace()])];
  /** @type {(event: Event) => void} */
  const onchange = (event) => go(href([current], { ns: new Entered(event).exact("ns") }));
  const links = SECTIONS.filter((section) => section.label && (section.isOffered?.() ?? true)).map((section) => {
    const isCurrent = section.name === current || section.also?.includes(current);
    return h("a", { href: href([section.name]), "aria-current": isCurrent && "page", "data-key": section.name },
      section.icon && icon(section.icon), section.label);
  });
  const theme = document.documentElement.dataset.theme;
  const switchTheme = () => {
    localStorage.setItem(THEME_KEY, theme === "light" ? "dark" : theme === "dark" ? "system" : "light");
    applyTheme();
    redraw();
  };
  const [state, tone] = health();
  const { user } = session;
  return [
    brand(),
    session.namespaces.length > 0 &&
      h("form", {}, select("Namespace", "ns", names.map((name) => [name]), namespace(), { onchange })),
    h("nav", { "aria-label": "Main" }, links),
    h("footer", {},
      h("p", { role: "status" }, h("span", { class: `dot ${tone}` }), state),
      button([icon("theme"), `Theme: ${theme}`], switchTheme),
      user && h("a", { class: "button", href: href(["users", user.name]) },
        icon("user"), h("span", { class: "clip" }, user.name)),
      user && button([icon("logout"), "Log out"], onLogOut)),
  ];
}

/** @type {() => Child} */
function silence() {
  const { topology, silentSinceMs } = cluster;
  if (!silentSinceMs) return false;
  const others = (topology ? members(topology) : [])
    .filter((node) => node.reachable && node.node_id !== topology?.answering_node_id)
    .slice(0, 6)
    .map((node) => [" ", link(`//${node.http_address}/${location.hash}`, `node ${node.node_id}`)]);
  return notice("bad",
    h("strong", {}, `${topology ? `Node ${topology.answering_node_id}` : "The node"} does not answer. `),
    `What you see is from ${clock(silentSinceMs)}. Trying again…`,
    others.length > 0 && [" Or continue on", others.map((other, at) => [at > 0 && " or", other]), "."]);
}
