// An OpenID Connect provider at localhost, which is another site than the console at 127.0.0.1.
// It accepts every user and password.
//
//   node provider.mjs PORT CALLBACK_URL CERTIFICATE KEY
import { readFileSync } from "node:fs";
import { createServer } from "node:https";
import { createRequire } from "node:module";

const packages = createRequire(`${process.env.KEYSTEAD_TESTS_TOOLS}/oidc/`);
const { default: Provider } = await import(packages.resolve("oidc-provider"));
const [port, callback, cert, key] = process.argv.slice(2);

const provider = new Provider(`https://localhost:${port}`, {
  clients: [{ client_id: "keystead", client_secret: "client-secret", redirect_uris: [callback] }],
  findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub }) }),
});
createServer({ cert: readFileSync(cert), key: readFileSync(key) }, provider.callback()).listen(port, "127.0.0.1");
