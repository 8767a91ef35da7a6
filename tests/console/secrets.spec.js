// The pages about KV secrets.
import fs from "node:fs";
import {
  alert, button, clipboard, confirm, expect, follow, heading, inspect, link, logIn, logInWithToken, main, status,
  submit, test,
} from "./fixtures.js";

const field = (page, number) => page.getByLabel(`Field ${number}`, { exact: true });
const value = (page, number) => page.getByLabel(`Value ${number}`);

/** Writes versions of a secret by the API, and opens its page. */
async function openSecret(page, vault, path, ...versions) {
  for (const data of versions) await vault.write(`secret/data/${path}`, { data });
  await page.goto(`${vault.url}/ui/secrets/secret/${path}`);
}

const stored = async (vault, path) => (await vault.read(`secret/data/${path}`)).data;

test("a user writes a secret, reads it masked, and copies it", async ({ ana, vault }) => {
  const data = { username: "payments", password: "tR7-wq2m-Zk9x-44bd" };
  await inspect(ana, "secret-mounts");
  await follow(ana, "secret/");
  await follow(ana, "New secret");
  await ana.getByLabel("Name").fill("payments/db");
  await field(ana, 1).fill("username");
  await value(ana, 1).fill(data.username);
  await button(ana, "Add a field").click();
  await expect(field(ana, 2)).toBeFocused();
  await field(ana, 2).fill("password");
  await value(ana, 2).fill(data.password);
  await inspect(ana, "secret-new");
  await submit(ana, "Save");
  await expect(status(ana)).toHaveText("Saved.");
  expect(await stored(vault, "payments/db")).toEqual(data);

  await expect(ana.getByText(data.password)).toBeHidden();
  await ana.getByLabel("Show password").click();
  await expect(ana.getByText(data.password)).toBeVisible();
  await inspect(ana, "secret");
  await button(ana, "Copy username").click();
  await expect.poll(() => clipboard(ana)).toBe(data.username);
  const [download] = await Promise.all([ana.waitForEvent("download"), link(ana, "Download").click()]);
  expect(JSON.parse(fs.readFileSync(await download.path()))).toEqual(data);
  await follow(ana, "payments");
  await inspect(ana, "secret-folder");
});

test("a large folder has pages", async ({ ana, vault }) => {
  const names = Array.from({ length: 60 }, (_, at) => `shop-${100 + at}`);
  for (const name of names) await vault.write(`secret/data/tenants/${name}`, { data: { plan: "basic" } });
  await ana.goto("/ui/secrets/secret/tenants/");
  await expect(ana.getByRole("listitem")).toHaveText(names.slice(0, 50));
  await follow(ana, "Next page");
  await expect(ana.getByRole("listitem")).toHaveText(names.slice(50));
  await expect(link(ana, "Next page")).toHaveCount(0);
  await inspect(ana, "secret-folder-last-page");
  await ana.getByLabel("Path of a secret in this folder").fill("shop-123");
  await submit(ana, "Open");
  await expect(heading(ana)).toHaveText("shop-123");
});

test("two versions are compared", async ({ ana, vault }) => {
  const old = { host: "mq.example.com", settings: "port=5671\nretries=3", legacy_user: "guest" };
  await openSecret(ana, vault, "payments/queue", old, { host: old.host, settings: "port=5671\nretries=5", user: "shop" });
  await follow(ana, "Compare with 1");
  await expect(ana.getByRole("term")).toHaveText(["legacy_user removed", "settings changed", "user added"]);
  await expect(ana.getByText("retries=5")).toBeHidden();
  await ana.getByLabel("Show the changes of settings").click();
  await expect(ana.getByRole("deletion")).toHaveText(["- retries=3"]);
  await expect(ana.getByRole("insertion")).toHaveText(["+ retries=5"]);
  await inspect(ana, "secret-differences");
});

test("a check-and-set conflict keeps the input", async ({ ana, vault }) => {
  await openSecret(ana, vault, "payments/cache", { password: "first" });
  await follow(ana, "Edit");
  await value(ana, 1).fill("from ana");
  await vault.write("secret/data/payments/cache", { data: { password: "from bo" } });
  await button(ana, "Save").click();
  await expect(alert(ana)).toContainText("the secret has changed since you opened it");
  await expect(value(ana, 1)).toHaveValue("from ana");
  expect(await stored(vault, "payments/cache")).toEqual({ password: "from bo" });
  await inspect(ana, "secret-conflict");
  await ana.getByLabel("Replace it with my data").check();
  await submit(ana, "Save");
  expect(await stored(vault, "payments/cache")).toEqual({ password: "from ana" });
});

test("a save that reaches no node keeps the input", async ({ ana, vault }) => {
  await openSecret(ana, vault, "payments/mail", { password: "first" });
  await follow(ana, "Edit");
  await value(ana, 1).fill("second");
  await ana.context().setOffline(true);
  await button(ana, "Save").click();
  await expect(alert(ana)).toContainText("Your input is still here");
  await ana.context().setOffline(false);
  await submit(ana, "Save");
  expect(await stored(vault, "payments/mail")).toEqual({ password: "second" });
});

test("a deletion can be undone, and a destruction needs the name", async ({ ana, vault }) => {
  const statusOfRead = async () => (await vault.request("GET", "secret/data/payments/webhook")).status;
  await openSecret(ana, vault, "payments/webhook", { token: "first" }, { token: "second" });
  await confirm(ana, "Destroy this version", "another name");
  await expect(alert(ana)).toContainText("Nothing was done");
  expect(await statusOfRead()).toBe(200);
  await ana.getByText("Delete this version", { exact: true }).first().press("Enter");
  await submit(ana, "Delete this version");
  expect(await statusOfRead()).toBe(404);
  await inspect(ana, "secret-deleted");
  await submit(ana, "Undelete");
  await expect(status(ana)).toHaveText("The version is restored.");
  expect(await stored(vault, "payments/webhook")).toEqual({ token: "second" });

  await confirm(ana, "Destroy this version", "webhook");
  await expect(main(ana)).toContainText("This version is destroyed");
  await confirm(ana, "Delete the secret permanently", "webhook");
  await expect(heading(ana)).toHaveText("payments/");
  await ana.goto("/ui/secrets/secret/payments/webhook");
  await expect(heading(ana)).toHaveText("Not found");
  await inspect(ana, "not-found");
});

for (const javaScriptEnabled of [true, false]) {
  test(`line breaks survive an edit ${javaScriptEnabled ? "with" : "without"} script`, async ({ newBrowser, vault }) => {
    const [page, path] = [await newBrowser({ javaScriptEnabled }), `certificates/${javaScriptEnabled}`];
    const data = { a_note: "old", blank: "\n\n  indented \n", pem: "-----BEGIN-----\nMIIB\u00fc\n-----END-----\n" };
    await logIn(page, vault.url, "ana");
    await openSecret(page, vault, path, data);
    await follow(page, "Edit");
    await value(page, 1).fill("two\nlines");
    await submit(page, "Save");
    expect(await stored(vault, path)).toEqual({ ...data, a_note: "two\nlines" });
  });
}

test("a secret that does not fit into rows is edited as JSON", async ({ ana, vault }) => {
  const data = { banner: "Windows\r\nlines\r\n", port: 5432, replicas: ["db-1", "db-2"], tls: { verify: true } };
  await openSecret(ana, vault, "payments/settings", data);
  await follow(ana, "Edit");
  const editor = ana.getByLabel("Data as JSON");
  await editor.fill((await editor.inputValue()).replace("5432", "6432"));
  await inspect(ana, "secret-json");
  await submit(ana, "Save");
  expect(await stored(vault, "payments/settings")).toEqual({ ...data, port: 6432 });
});

test("the page of a large secret stays small", async ({ ana, vault }) => {
  await openSecret(ana, vault, "archive/bundle", { bundle: "<&>".repeat(100_000), note: "small" });
  await expect(main(ana)).toContainText("Fields that do not fit on this page: 1.");
  await inspect(ana, "secret-large");
});

test("a user with few rights sees only what works", async ({ page, vault }) => {
  await vault.write("sys/policies/acl/stripe", { policy: 'path "secret/data/payments/stripe" { capabilities = ["read"] }' });
  await vault.write("secret/data/hr/salaries", { data: { password: "not for this user" } });
  await logInWithToken(page, vault.url, await vault.token("stripe"));
  await follow(page, "secret/");
  await expect(main(page)).toContainText("Your token may not list this folder");
  await inspect(page, "few-rights-folder");
  await page.getByLabel("Path of a secret in this folder").fill("payments/stripe");
  await submit(page, "Open");
  await expect(main(page).getByRole("button")).toHaveText(["Copy"]);
  await expect(main(page)).not.toContainText(/Edit|Delete|Destroy/);

  await page.goto(`${vault.url}/ui/secrets/secret/payments/stripe?view=edit`);
  await button(page, "Save").click();
  await expect(alert(page)).toContainText("Permission denied");
  const denied = await page.goto(`${vault.url}/ui/secrets/secret/hr/salaries`);
  expect(denied.status()).toBe(403);
  await expect(alert(page)).toContainText("your token may not read secret/data/hr/salaries");
  await inspect(page, "not-allowed");
  await follow(page, "Cluster");
  await expect(heading(page)).toHaveText("Not allowed");
  await follow(page, "Keys");
  await expect(main(page)).toContainText("Your token can use no transit engine");
  await inspect(page, "few-rights-keys");
  await follow(page, "Access");
  await expect(main(page)).toContainText("Your token may not list policies");
});
