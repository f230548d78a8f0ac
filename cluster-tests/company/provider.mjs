// The company's OpenID provider: the package oidc-provider, with its own login pages, which take any password.

import { generateKeyPairSync } from "node:crypto";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:https";
import { createRequire } from "node:module";

import { serve } from "./commands.mjs";

console.info = console.warn;
const require = createRequire(new URL("../../node/listeners/http/console/", import.meta.url));
const { Provider } = await import(require.resolve("oidc-provider"));
const { default: MemoryAdapter } = await import(require.resolve("oidc-provider/lib/adapters/memory_adapter.js"));

const GROUPS = { ann: ["platform"], bob: ["platform"], cleo: ["platform"], dan: ["sales"] };
const services = ["spring", "pika", "librdkafka", "python", "probe"].map((client_id) =>
  ({ client_id, client_secret: "secret", grant_types: ["client_credentials"], response_types: [] }));
const skein = {
  client_id: "skein",
  application_type: "native",
  token_endpoint_auth_method: "none",
  redirect_uris: ["https://mq.example.org/", "http://127.0.0.1/callback"],
  grant_types: ["authorization_code", "refresh_token", "urn:ietf:params:oauth:grant-type:device_code"],
};

let [keys, handle, issued] = [[], null, {}];
const tls = { cert: readFileSync("id.crt"), key: readFileSync("id.key") };
const server = createServer(tls, (request, response) => handle(request, response));

/** Signs with a new key from now on, and publishes only that and the one before. */
function rotate(lifetimeS) {
  const key = generateKeyPairSync("rsa", { modulusLength: 2048 }).privateKey.export({ format: "jwk" });
  keys = [key, ...keys.slice(0, 1)];
  const provider = new Provider("https://id.example.org", {
    adapter: (model) => new MemoryAdapter(model),
    clients: [skein, ...services],
    jwks: { keys },
    claims: { openid: ["sub", "groups"] },
    findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub, groups: GROUPS[sub] }) }),
    issueRefreshToken: () => true,
    clientBasedCORS: (_, origin) => origin === "https://mq.example.org",
    ttl: { ClientCredentials: lifetimeS, IdToken: lifetimeS },
    features: {
      clientCredentials: { enabled: true },
      deviceFlow: { enabled: true },
      revocation: { enabled: true },
      // Services get JWTs as access tokens. People get opaque ones, and log in with their ID tokens.
      resourceIndicators: {
        defaultResource: (_, client) => (client.clientId === "skein" ? undefined : "https://mq.example.org"),
        getResourceServerInfo: () => ({ scope: "orders", audience: "skein", accessTokenFormat: "jwt" }),
      },
    },
  });
  const counts = (issued = {});
  const count = (name) => (counts[name] = (counts[name] ?? 0) + 1);
  provider.on("grant.success", ({ oidc }) => count(oidc.account?.accountId ?? oidc.client.clientId));
  provider.on("grant.revoked", () => count("revocations"));
  provider.on("grant.error", (_, error) => console.warn(error.message, error.error_detail));
  handle = provider.callback();
}

await serve({
  rotate,
  counts: () => issued,
  start: () => once(server.listen(443, "id.example.org"), "listening"),
  stop: () => server.close().closeAllConnections(),
});
