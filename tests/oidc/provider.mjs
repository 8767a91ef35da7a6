// An OpenID Connect provider for tests/e2e/logins/jwt/real.rs. It accepts every user and password.
//
//   node provider.mjs PORT CALLBACK_PORT CERTIFICATE KEY     in the directory that has node_modules
import { readFileSync } from "node:fs";
import { createServer } from "node:https";
import { createRequire } from "node:module";

const { default: Provider } = await import(createRequire(`${process.cwd()}/`).resolve("oidc-provider"));
const [port, callbackPort, cert, key] = process.argv.slice(2);
const issuer = `https://127.0.0.1:${port}`;

const provider = new Provider(issuer, {
  clients: [{
    client_id: "keystead",
    client_secret: "s3:c+r%t",
    redirect_uris: [`http://localhost:${callbackPort}/oidc/callback`],
    grant_types: ["authorization_code", "urn:ietf:params:oauth:grant-type:device_code"],
  }],
  claims: { openid: ["sub"], groups: ["groups"] },
  features: { deviceFlow: { enabled: true } },
  pkce: { required: () => true },
  findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub, groups: ["developers"] }) }),
});
createServer({ cert: readFileSync(cert), key: readFileSync(key) }, provider.callback())
  .listen(port, "127.0.0.1", () => console.log(issuer));
