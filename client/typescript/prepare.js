// Builds the package when it is installed from a path, where npm does not install its dependencies.

import { execSync } from "node:child_process";
import { existsSync } from "node:fs";

// The prefix overrides that of the project which installs this package.
const npm = (command) => execSync(`npm --prefix . --global=false ${command}`, { stdio: "inherit" });

if (!existsSync("node_modules/.bin/buf")) npm("ci --include=dev --ignore-scripts --no-audit --no-fund");
npm("run build");
