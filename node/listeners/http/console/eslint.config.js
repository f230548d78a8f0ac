// The lints of the console, the manual's script and their tests. `npm run lint` runs them from the repository's root.

import js from "@eslint/js";
import globals from "globals";

const markup = ["innerHTML", "outerHTML", "insertAdjacentHTML", "setHTMLUnsafe", "srcdoc"].map((property) => ({
  property,
  message: "Users' text must stay text: build elements with dom.js.",
}));

export default [
  js.configs.recommended,
  {
    rules: {
      eqeqeq: "error",
      "max-len": ["error", 120],
      "max-lines-per-function": ["error", 70],
      "no-eval": "error",
      "no-restricted-properties": ["error", ...markup],
      "no-var": "error",
      "prefer-const": "error",
    },
  },
  { files: ["node/listeners/http/console/src/*.js", "docs/site/*.js"], languageOptions: { globals: globals.browser } },
  { files: ["cluster-tests/*/*.mjs"], languageOptions: { globals: { ...globals.node, ...globals.browser } } },
];
