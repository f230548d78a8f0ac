import js from "@eslint/js";
import ts from "typescript-eslint";

export default [
  { ignores: ["src/gen"] },
  js.configs.recommended,
  ...ts.configs.recommendedTypeChecked,
  { languageOptions: { parserOptions: { projectService: true } }, rules: { "max-len": ["error", 120] } },
];
