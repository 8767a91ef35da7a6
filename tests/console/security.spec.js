// Attacks on a user's browser: forged forms, injected markup, stolen cookies and frames.
import { once } from "node:events";
import fs from "node:fs";
import https from "node:https";
import {
  alert, button, expect, follow, heading, inspect, logInWithToken, main, open, submit, test as base,
} from "./fixtures.js";

const test = base.extend({
  /** Shows an attacker's HTML in a page. At the host 127.0.0.1, it is on the same site as the console. */
  attack: async ({ vault }, use) => {
    let body;
    const [cert, key] = ["cert.pem", "cert-key.pem"].map((name) => fs.readFileSync(`${vault.directory}/${name}`));
    const server = https.createServer({ cert, key });
    server.on("request", (_, response) => response.setHeader("content-type", "text/html").end(body));
    await once(server.listen(0, "127.0.0.1"), "listening");
    await use((page, host, html) => {
      body = html;
      return page.goto(`https://${host}:${server.address().port}/`);
    });
    server.close().closeAllConnections();
  },
});

test("a form of another origin is refused", async ({ ana, vault, attack }) => {
  // The attacker even knows the CSRF token.
  const csrf_token = await ana.locator("[name=csrf_token]").inputValue();
  const forms = {
    "access/policy": { csrf_token, name: "forged", policy: "# forged", action: "save" },
    login: { method: "token", token: await vault.token("default") },
    logout: { csrf_token },
    unseal: { key: vault.keys[0] },
    init: { shares: 1, threshold: 1 },
  };
  for (const host of ["localhost", "127.0.0.1"]) {
    for (const [path, fields] of Object.entries(forms)) {
      const inputs = Object.entries(fields).map(([name, value]) => `<input name="${name}" value="${value}">`);
      const form = `<form method="post" action="${vault.url}/ui/${path}">${inputs.join("")}<button>Win</button></form>`;
      await attack(ana, host, form);
      await submit(ana, "Win");
      await expect(alert(ana)).toContainText("This form was not sent by a page of this console");
    }
  }
  await inspect(ana, "form-refused");
  expect((await vault.request("GET", "sys/policies/acl/forged")).status).toBe(404);
  await ana.goto("/ui/secrets");
  await expect(ana.getByRole("banner")).toContainText("ana");
});

test("a form without the CSRF token of the session is refused", async ({ ana, vault }) => {
  await ana.goto("/ui/access/policy");
  await ana.getByLabel("Name").fill("guessed");
  await main(ana).locator("[name=csrf_token]").evaluate((input) => (input.value = "guessed"));
  await button(ana, "Save").click();
  await expect(alert(ana)).toContainText("This form does not belong to your session");
  expect((await vault.request("GET", "sys/policies/acl/guessed")).status).toBe(404);
});

test("no page can frame the console", async ({ page, vault, attack }) => {
  const refused = page.waitForEvent("requestfailed", (request) => request.url() === `${vault.url}/ui/login`);
  await attack(page, "localhost", `<iframe src="${vault.url}/ui/login"></iframe>`);
  expect((await refused).failure().errorText).toBe("net::ERR_BLOCKED_BY_RESPONSE");
});

test("the cookie is protected, and the API refuses it", async ({ page, vault }) => {
  const token = await vault.token("payments");
  await logInWithToken(page, vault.url, token);
  const cookies = await page.context().cookies();
  const attributes = { httpOnly: true, secure: true, sameSite: "Strict", path: "/ui", expires: -1 };
  expect(cookies).toMatchObject([{ name: "keystead_session", ...attributes }]);
  const { value } = cookies[0];
  expect(value + Buffer.from(value, "base64url").toString("latin1") + (await page.content())).not.toContain(token);
  for (const headers of [{ cookie: `keystead_session=${value}` }, { "x-vault-token": value }]) {
    expect((await vault.request("GET", "secret/data/payments/stripe", undefined, { headers })).status).toBe(403);
  }

  const changed = value.slice(0, 40) + (value[40] === "A" ? "B" : "A") + value.slice(41);
  await page.context().addCookies([{ ...cookies[0], value: changed }]);
  await page.reload();
  await expect(heading(page)).toHaveText("Log in");
});

test("a secret is not cached, and inline script is forbidden", async ({ ana }) => {
  const headers = (await ana.goto("/ui/secrets/secret/payments/stripe")).headers();
  expect(headers).toMatchObject({ "cache-control": "no-store", "x-content-type-options": "nosniff" });
  expect(headers["content-security-policy"]).toMatch(/^default-src 'none'; script-src 'self';/);
  expect(headers["content-security-policy"]).not.toContain("unsafe");
});

test("without a session, pages lead to the login", async ({ page, vault }) => {
  for (const path of ["cluster", "cluster?view=live", "secrets/secret/", "keys/transit/", "access", "access/entities"]) {
    await page.goto(`${vault.url}/ui/${path}`);
    await expect(heading(page)).toHaveText("Log in");
  }
  await page.goto(`${vault.url}/ui/login?next=https://localhost/ui/`);
  await page.getByLabel("Token").fill(await vault.token("payments"));
  await submit(page, "Log in");
  await expect(page).toHaveURL(`${vault.url}/ui/secrets`);
});

test("hostile texts are shown as text", async ({ ana, vault }) => {
  const name = `"'><img src=x onerror=alert(1) data-injected>&amp;`;
  const text = `</textarea></pre></title><script data-injected>alert(1)</script>${name}`;
  const escaped = encodeURIComponent(name);
  const expectText = async (shown) => {
    await expect(main(ana)).toContainText(shown);
    await expect(ana.locator("[data-injected], main script")).toHaveCount(0);
  };

  await test.step("secrets", async () => {
    await vault.write("sys/mounts/hostile", { type: "kv", options: { version: "2" }, description: text });
    await ana.reload();
    await expectText(text);
    await follow(ana, "hostile/");
    await follow(ana, "New secret");
    await ana.getByLabel("Name").fill(`${name}/<script>`);
    await ana.getByLabel("Field 1", { exact: true }).fill(text);
    await ana.getByLabel("Value 1").fill(text);
    await submit(ana, "Save");
    await expect(heading(ana)).toHaveText("<script>");
    await vault.write(`hostile/metadata/${escaped}/%3Cscript%3E`, { custom_metadata: { [name]: text } });
    await ana.reload();
    await expectText(`${name}=${text}`);
    await inspect(ana, "hostile-secret");
    await follow(ana, "Edit");
    await expect(ana.getByLabel("Field 1", { exact: true })).toHaveValue(text);
    await expect(ana.getByLabel("Value 1")).toHaveValue(text);
    await ana.getByLabel("Value 1").fill(name);
    await submit(ana, "Save");
    await follow(ana, "Compare with 1");
    await expectText(`- ${text}`);
    await follow(ana, name);
    await expectText("<script>");
  });

  await test.step("keys", async () => {
    await vault.write("sys/mounts/hostile-keys", { type: "transit", description: text });
    await vault.write("hostile-keys/keys/plain", { description: text, tags: { note: name } });
    await follow(ana, "Keys");
    await expectText(text);
    await inspect(ana, "key-mounts");
    await follow(ana, "hostile-keys/");
    await expectText(`note=${name.slice(0, 20)}`);
    await follow(ana, "plain");
    const { ciphertext } = await vault.write("hostile-keys/encrypt/plain", { plaintext: btoa(`plain ${text}`) });
    await ana.getByLabel("Input").fill(ciphertext);
    await submit(ana, "Decrypt");
    await expectText(`plain ${text}`);
  });

  await test.step("policies and identities", async () => {
    await vault.write(`sys/policies/acl/${escaped}`, { policy: `# ${text}` });
    const entity = await vault.write("identity/entity", { name, policies: [name], metadata: { note: text } });
    await vault.write("identity/group", { name, member_entity_ids: [entity.id] });
    await follow(ana, "Access");
    await follow(ana, name);
    await expectText(name);
    await expect(ana.getByLabel("Rules in HCL or JSON")).toHaveValue(`# ${text}`);
    await ana.getByLabel("Rules in HCL or JSON").fill(text);
    await button(ana, "Save").click();
    await expectText(`line 1: ${text}`);
    await ana.goto("/ui/access/entities");
    await follow(ana, name);
    await expectText(text);
    await open(main(ana).getByRole("link", { name }).last());
    await expectText("Member entities");
  });

  await test.step("settings and tokens", async () => {
    for (const path of ["engines", "path/hostile/"]) {
      await ana.goto(`/ui/settings/${path}`);
      await expectText(text);
    }
    await follow(ana, "Tune the mount");
    await expect(ana.getByLabel("description")).toHaveValue(text);
    await ana.goto(`/ui/settings/path/identity/entity/name/${escaped}`);
    await expect(ana.getByLabel("metadata")).toHaveValue(`note=${text}`);
    await expectText(name);
    const { accessor } = await vault.write("auth/token/create", { policies: [name], meta: { note: text } });
    await ana.goto(`/ui/access/tokens?accessor=${accessor}`);
    await expectText(text);
    await ana.goto(`/ui/access/leases/${escaped}/?filter=${escaped}`);
    await expectText(name);
  });

  await test.step("addresses and the login form", async () => {
    const paths = ["secrets/", "keys/hostile-keys/", "cluster?stop=", "unseal?node=", "access?after=", "login?next=/ui/"];
    for (const path of [...paths, "login?done=", "vault/auth/oidc/oidc/callback?error=", "access/groups?id="]) {
      await ana.goto(`/ui/${path}${escaped}`);
      await expectText(/\w/);
    }
    await ana.goto("/ui/login?method=userpass");
    for (const label of ["Username", "Password", "Mount path"]) await ana.getByLabel(label).fill(name);
    await submit(ana, "Log in");
    await expectText(name);
    await expect(ana.getByLabel("Username")).toHaveValue(name);
  });
});
