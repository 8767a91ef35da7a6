// From three empty nodes to an application that reads its secret. All administration is in the console.
import { execFileSync } from "node:child_process";
import fs from "node:fs";
import {
  alert, answer, button, confirm, enter, enterPassword, expect, fill, follow, heading, inspect, logInWithToken, main,
  open, submit, test,
} from "./fixtures.js";
import { DEADLINE_MS, until } from "./servers.js";

const PASSWORD = "a-long-password";

test("a team sets up a vault in the console, and its application gets a secret", async ({ cluster, page }) => {
  test.setTimeout(10 * DEADLINE_MS);
  const env = { PATH: process.env.PATH, VAULT_ADDR: cluster.nodes[2].url, VAULT_CACERT: `${cluster.directory}/ca.pem` };
  const command = ["run", "-method=approle", "-secret=secret/app", "--", "printenv", "DB_PASSWORD"];
  const application = () => execFileSync(process.env.KEYSTEAD_BIN, command, { env, encoding: "utf8", stdio: "pipe" });
  const unseal = async (node) => {
    await page.goto(`${node.url}/ui/unseal`);
    for (const key of cluster.keys.slice(0, 3)) await enter(page.getByLabel("Unseal key"), key);
    await until(async () => expect(await cluster.sealStatus(node)).toMatchObject({ sealed: false }));
  };
  await cluster.start(...cluster.nodes);

  await test.step("initialize and unseal", async () => {
    await page.goto(cluster.url);
    await submit(page, "Initialize");
    cluster.keys = await page.locator(".sheet pre").allTextContents();
    cluster.rootToken = cluster.keys.pop();
    for (const _ of cluster.keys) await button(page, "Next").click();
    await follow(page, "All are stored: continue");
    for (const node of cluster.nodes) {
      await cluster.untilInitialized(node);
      await unseal(node);
    }
    await cluster.untilHealthy();
  });

  await test.step("an engine, an administrator and an audit device", async () => {
    await logInWithToken(page, cluster.url, cluster.rootToken);
    await expect(main(page)).toContainText("0 of 5 steps are done");
    await inspect(page, "setup");
    await submit(page, "Enable KV at secret/");
    await fill(page, { Username: "ana", "New password": PASSWORD, "The same again": "another-password" });
    await submit(page, "Create the administrator");
    await expect(alert(page)).toContainText("The two passwords differ");
    await fill(page, { "New password": PASSWORD, "The same again": PASSWORD });
    await submit(page, "Create the administrator");
    await submit(page, "Enable the audit file");
    await expect(main(page)).toContainText("3 of 5 steps are done");
  });

  await test.step("scheduled snapshots", async () => {
    await follow(page, "Add a schedule");
    await page.getByLabel("storage_type").selectOption("local");
    await fill(page, { name: "hourly", path_prefix: `${cluster.directory}/snapshots` });
    await inspect(page, "schedule-new");
    await submit(page, "Create");
    await until(async () => {
      await page.reload();
      expect(await main(page).textContent()).toContain("Last snapshot");
    });
    await inspect(page, "snapshots");
  });

  await test.step("the administrator revokes the root token", async () => {
    await follow(page, "Setup");
    await expect(button(page, "Revoke the root token")).toHaveCount(0);
    await follow(page, "Log in as the administrator");
    await enterPassword(page, "ana", PASSWORD);
    await inspect(page, "setup-last-step");
    await enter(page.getByLabel("to confirm"), "root");
    await expect(main(page)).toContainText("The setup is complete");
    expect((await cluster.request("GET", "sys/mounts")).status).toBe(403);
    cluster.rootToken = "";
    await page.goto(`${cluster.url}/ui/access/leases/auth/userpass/login/ana/`);
    await open(main(page).getByRole("listitem").getByRole("link"));
    await expect(main(page)).toContainText("Renewable");
  });

  await test.step("a secret, a policy and a role", async () => {
    for (const name of ["Secrets", "secret/", "New secret"]) await follow(page, name);
    await page.getByLabel("Name").fill("app");
    await fill(page, { "Field 1": "DB_PASSWORD" });
    await page.getByLabel("Value 1").fill("first");
    await submit(page, "Save");
    for (const name of ["Access", "New policy"]) await follow(page, name);
    await page.getByLabel("Name").fill("app");
    await page.getByLabel("Rules in HCL or JSON").fill('path "secret/data/app" { capabilities = ["read"] }');
    await submit(page, "Save");
    for (const name of ["Settings", "Auth methods", "Enable an auth method"]) await follow(page, name);
    await page.getByLabel("type").selectOption("approle");
    await submit(page, "Enable");
    for (const name of ["Roles", "Add"]) await follow(page, name);
    await fill(page, { name: "app", token_policies: "app" });
    await submit(page, "Create");
    await inspect(page, "role");
    await follow(page, "Role ID");
    env.VAULT_ROLE_ID = await page.getByLabel("role_id").inputValue();
    for (const name of ["app", "Secret ID"]) await follow(page, name);
    await inspect(page, "action");
    await button(page, "Send").click();
    env.VAULT_SECRET_ID = await answer(page, "secret_id");
  });

  await test.step("the application reads the secret", () => expect(application()).toBe("first\n"));

  await test.step("a restore undoes a change", async () => {
    const restoreUrl = `${(await cluster.leader()).url}/ui/settings/restore`;
    await page.goto(restoreUrl);
    await inspect(page, "restore");
    const [download] = await Promise.all([page.waitForEvent("download"), button(page, "Download a snapshot").click()]);
    const snapshot = fs.readFileSync(await download.path());
    await page.goto(`${cluster.url}/ui/secrets/secret/app?view=edit`);
    await page.getByLabel("Value 1").fill("second");
    await submit(page, "Save");

    await page.goto(restoreUrl);
    await page.getByLabel("I have saved the present data").check();
    await page.getByLabel("to confirm").fill("restore");
    const restore = async (buffer) => {
      await page.getByLabel("Snapshot of this vault").setInputFiles({ name: "vault.snap", mimeType: "", buffer });
      await button(page, "Restore").click();
    };
    await restore(snapshot.subarray(0, snapshot.length >> 1));
    await expect(alert(page)).toContainText("snapshot");
    expect(application()).toBe("second\n");
    await restore(snapshot);
    await expect(heading(page)).toHaveText("The snapshot is restored");
    await inspect(page, "restored");
    await until(() => expect(application()).toBe("first\n"));
  });

  await test.step("an operator seals a node", async () => {
    const node = cluster.nodes[1];
    await page.goto(`${node.url}/ui/cluster`);
    await confirm(page, "Seal this node", "vault-1");
    await expect(alert(page)).toContainText("Nothing was done");
    await confirm(page, "Seal this node", node.name);
    await expect(heading(page)).toHaveText("This node is sealed");
    await until(() => expect(application()).toBe("first\n"));
  });
});
