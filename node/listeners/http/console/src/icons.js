// Line icons on a grid of 24 by 24.

import { svg } from "./dom.js";

const PATHS = {
  overview: "M4 4h7v9H4zM15 4h5v5h-5zM15 13h5v7h-5zM4 17h7v3H4z",
  queue: "M3 7h18v10H3zM11 7v10M16 7v10",
  topic: "M3 12h6c4 0 4-7 8-7h4M9 12h12M9 12c4 0 4 7 8 7h4",
  groups: "M4 6h16M4 12h10M4 18h6M17 15l3 3-3 3",
  transaction: "M7 4H4v16h3M17 4h3v16h-3M8.5 12l2.5 3 4.5-6",
  connection: "M9 3v5M15 3v5M6 8h12v4a6 6 0 0 1-12 0zM12 18v3",
  cluster: "M4 4h16v6H4zM4 14h16v6H4zM8 7h.1M8 17h.1",
  user: "M12 4a4 4 0 1 0 .01 0zM4 21c0-7 16-7 16 0",
  namespace: "M3 5h7l2 3h9v11H3z",
  policy: "M4 7h9M17 7h3M4 17h3M11 17h9M15 5a2 2 0 1 0 .01 0zM9 15a2 2 0 1 0 .01 0z",
  theme: "M12 3a9 9 0 1 0 .01 0zM12 3v18M12 9l6-3M12 14l8.5-4M12 19l8.5-4",
  logout: "M10 4H4v16h6M10 12h11M17 8l4 4-4 4",
  leader: "M5 18 3 7l5.5 4L12 5l3.5 6L21 7l-2 11z",
  good: "M12 3a9 9 0 1 0 .01 0zM8 12l3 3 5-6",
  warn: "M12 4 2.5 20h19zM12 10v4M12 17h.01",
  bad: "M12 3a9 9 0 1 0 .01 0zM12 8v5M12 16h.01",
  accent: "M12 3a9 9 0 1 0 .01 0zM12 11v5M12 8h.01",
};

/** @typedef {keyof typeof PATHS} Icon */

/** @type {(name: Icon) => SVGElement} */
export const icon = (name) =>
  svg("svg", { class: "icon", viewBox: "0 0 24 24", "aria-hidden": "true" }, svg("path", { d: PATHS[name] }));
