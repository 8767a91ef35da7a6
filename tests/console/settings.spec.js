// Administration: mounts and their generated forms, groups, tokens, leases, wrapping and passwords.
import {
  alert, answer, button, confirm, enter, enterPassword, expect, fill, follow, heading, inspect, link, logIn, main, open,
  status, submit, test,
} from "./fixtures.js";

const isValid = async (vault, token) => (await vault.request("GET", "auth/token/lookup-self", undefined, { token })).status === 200;

test("an engine is enabled, tuned and disabled", async ({ ana, vault }) => {
  await ana.goto("/ui/settings/engines");
  await inspect(ana, "engines");
  await follow(ana, "Enable a secrets engine");
  await fill(ana, { path: "secret", description: "Secrets of the lab" });
  await button(ana, "Enable").click();
  await expect(alert(ana)).toContainText("already in use");
  await inspect(ana, "engine-new");
  await fill(ana, { path: "lab" });
  await submit(ana, "Enable");
  await inspect(ana, "mount");
  await follow(ana, "Tune the mount");
  await fill(ana, { default_lease_ttl: "2h" });
  await submit(ana, "Save");
  const config = { default_lease_ttl: 7200, max_lease_ttl: 0 };
  expect(await vault.read("sys/mounts/lab")).toMatchObject({ description: "Secrets of the lab", config });
  await confirm(ana, "Disable", "secret");
  await expect(alert(ana)).toContainText("Nothing was done");
  await confirm(ana, "Disable", "lab");
  await expect(status(ana)).toHaveText("Disabled.");
  await expect(link(ana, "lab/")).toHaveCount(0);
});

test("an audit device is enabled and disabled", async ({ ana, vault }) => {
  await ana.goto("/ui/settings/audit?view=new");
  await submit(ana, "Enable");
  await inspect(ana, "audit-devices");
  expect(await vault.read("sys/audit")).toHaveProperty("file/");
  await confirm(ana, "Disable", "file");
  expect(await vault.read("sys/audit")).toEqual({});
});

test("a form keeps the changes of others, and shows no secret", async ({ ana, vault }) => {
  const path = "auth/directory/config";
  await vault.write("sys/auth/directory", { type: "ldap" });
  await vault.write(path, { url: "ldaps://ldap.example", binddn: "cn=vault", bindpass: "stored-password", userdn: "ou=a" });
  await ana.goto("/ui/settings/auth");
  for (const name of ["directory/", "Configuration"]) await follow(ana, name);
  expect(await ana.content()).not.toContain("stored-password");
  await expect(ana.getByLabel("bindpass")).toHaveAccessibleDescription(/Leave it empty to keep/);
  await inspect(ana, "configuration");
  await vault.write(path, { userdn: "ou=b", userattr: "mail" });
  await fill(ana, { userdn: "ou=c" });
  await button(ana, "Save").click();
  await expect(alert(ana)).toContainText('userdn has changed to "ou=b"');
  await submit(ana, "Save");
  expect(await vault.read(path)).toMatchObject({ userdn: "ou=c", userattr: "mail" });
});

test("without script, a user is added, changes the password, and is deleted", async ({ newBrowser, vault }) => {
  const [ana, di] = [await newBrowser({ javaScriptEnabled: false }), await newBrowser()];
  const policy = 'path "auth/userpass/users/di/password" { capabilities = ["update"] }';
  await vault.write("sys/policies/acl/own-password", { policy });
  await logIn(ana, vault.url, "ana");
  for (const name of ["Settings", "Auth methods", "userpass/", "Users", "Add"]) await follow(ana, name);
  await fill(ana, { name: "BO", password: "di-password", token_policies: "payments, own-password" });
  await submit(ana, "Create");
  await expect(alert(ana)).toContainText("This name exists");
  await fill(ana, { name: "di" });
  await submit(ana, "Create");

  await logIn(di, vault.url, "di");
  await open(di.getByTitle("Your account"));
  await inspect(di, "account");
  const change = async (current, password = "a-new-password") => {
    await fill(di, { "Current password": current, "New password": password, "The same again": password });
    await submit(di, "Change the password");
  };
  await change("di-password", "short");
  await expect(alert(di)).toContainText("at least 12 characters");
  await change("guessed");
  await expect(alert(di)).toContainText("The current password is wrong");
  await change("di-password");
  await expect(status(di)).toHaveText("Your password is changed.");
  await di.goto(`${vault.url}/ui/login?method=userpass`);
  await enterPassword(di, "di", "a-new-password");
  await expect(heading(di)).toHaveText("Secrets");

  await confirm(ana, "Delete", "di");
  expect((await vault.request("GET", "auth/userpass/users/di")).status).toBe(404);
});

test("a group gives its policies to the alias of a member", async ({ ana, vault }) => {
  await vault.write("auth/userpass/users/eve", { password: "eve-password" });
  const policies = async () => (await vault.write("auth/userpass/login/eve", { password: "eve-password" })).policies;
  for (const name of ["Access", "Entities", "New entity"]) await follow(ana, name);
  await fill(ana, { name: "Eve", metadata: "office=Oslo" });
  await submit(ana, "Create");
  await ana.getByLabel("Auth method").selectOption("userpass/");
  await enter(ana.getByLabel("Name there"), "eve");
  for (const name of ["Entities", "Groups", "New group"]) await follow(ana, name);
  await fill(ana, { name: "finance" });
  await submit(ana, "Create");
  await enter(ana.getByLabel("Name of an entity"), "Eve");
  await follow(ana, "Edit");
  await fill(ana, { policies: "payments" });
  await inspect(ana, "group-form");
  await submit(ana, "Save");
  expect(await policies()).toContain("payments");
  await ana.getByLabel("Name of an entity").fill("Eve");
  await submit(ana, "Remove");
  expect(await policies()).not.toContain("payments");

  // The entity of a login has a generated name.
  const enterUser = async () => {
    await ana.getByLabel("Kind of name").selectOption("user of userpass/");
    await enter(ana.getByLabel("Name of an entity"), "fay");
  };
  await enterUser();
  await expect(alert(ana)).toContainText("A user gets an entity at the first login");
  for (const path of ["users", "login"]) await vault.write(`auth/userpass/${path}/fay`, { password: "fay-password" });
  await enterUser();
  await ana.goto("/ui/access/entities");
  await expect(main(ana)).toContainText("(fay at auth/userpass/)");
  await enterUser();
  await expect(link(ana, "finance")).toBeVisible();
});

test("a token is created, found and revoked", async ({ ana, vault }) => {
  await ana.goto("/ui/access/tokens?view=new");
  await button(ana, "Create").click();
  await expect(alert(ana)).toContainText("Enter the policies");
  await fill(ana, { display_name: "deploy", policies: "payments" });
  await inspect(ana, "token-new");
  await button(ana, "Create").click();
  const token = await answer(ana, "token");
  await expect(ana.getByText(token)).toBeHidden();
  await inspect(ana, "answer");
  expect(await isValid(vault, token)).toBe(true);
  await follow(ana, "Continue");
  await inspect(ana, "tokens");
  await enter(ana.getByLabel("Token or accessor"), token);
  expect(ana.url() + (await ana.content())).not.toContain(token);
  await inspect(ana, "token");
  await confirm(ana, "Revoke the token", "token-deploy");
  expect(await isValid(vault, token)).toBe(false);
});

test("one lease is revoked, and then its folder", async ({ ana, vault }) => {
  const tokens = [];
  for (const role of ["job", "job", "jobs"]) {
    await vault.write(`auth/token/roles/${role}`, { allowed_policies: "payments" });
    tokens.push((await vault.write(`auth/token/create/${role}`)).client_token);
  }
  const valid = () => Promise.all(tokens.map((token) => isValid(vault, token)));
  for (const name of ["Access", "Leases", "auth/", "token/", "create/", "job/"]) await follow(ana, name);
  await inspect(ana, "leases");
  await open(main(ana).getByRole("listitem").getByRole("link").first());
  await inspect(ana, "lease");
  await confirm(ana, "Revoke the lease", "revoke");
  expect((await valid()).filter(Boolean)).toHaveLength(2);
  await confirm(ana, "Revoke all leases in this folder", "auth/token/create/job/");
  expect(await valid()).toEqual([false, false, true]);
});

test("a wrapped text is unwrapped once", async ({ ana }) => {
  const text = "</pre><script>alert(1)</script>\nsecond line";
  await follow(ana, "Wrap and unwrap");
  await fill(ana, { Text: text });
  await button(ana, "Wrap").click();
  const token = await answer(ana, "token");
  await follow(ana, "Continue");
  await fill(ana, { "Wrapping token": token });
  await button(ana, "Look up").click();
  await expect(status(ana)).toContainText("sys/wrapping/wrap");
  await inspect(ana, "wrapping");
  await button(ana, "Unwrap").click();
  expect(await answer(ana, "value")).toBe(text);
  await follow(ana, "Continue");
  await fill(ana, { "Wrapping token": token });
  await button(ana, "Unwrap").click();
  await expect(alert(ana)).toContainText("wrapping token is not valid");
});

test("a folder is filtered by a part of a name", async ({ ana, vault }) => {
  for (const name of ["db", "old-Stripe", "stripe/key"]) await vault.write(`secret/data/shop/${name}`, { data: {} });
  await ana.goto("/ui/secrets/secret/shop/");
  await enter(ana.getByLabel("Part of a name"), "strip");
  await expect(main(ana).getByRole("listitem")).toHaveText(["old-Stripe", "stripe/"]);
  await inspect(ana, "secret-filter");
  await ana.goto("/ui/settings/path/auth/userpass/users?filter=BO");
  await expect(main(ana).getByRole("listitem")).toHaveText(["bo"]);
  await inspect(ana, "records");
});
