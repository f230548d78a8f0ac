import js from "@eslint/js";
import { defineConfig } from "eslint/config";
import ts from "typescript-eslint";

export default defineConfig(
  { ignores: ["dist", "src/gen"] },
  js.configs.recommended,
  {
    languageOptions: { globals: { AbortController: false, Buffer: false, console: false, process: false } },
    rules: { "max-len": ["error", 120], "max-lines-per-function": ["error", 70] },
  },
  {
    files: ["**/*.ts"],
    extends: ts.configs.recommendedTypeChecked,
    languageOptions: { parserOptions: { projectService: true } },
  },
);
