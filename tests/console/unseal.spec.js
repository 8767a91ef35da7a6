// Initializing and unsealing, as key holders do it.
import { execFileSync } from "node:child_process";
import fs from "node:fs";
import {
  alert, button, clipboard, enter, expect, follow, followLive, heading, inspect, main, status, submit, test,
} from "./fixtures.js";
import { until } from "./servers.js";

const nodeRows = (page) => page.getByRole("table", { name: "Nodes of the cluster" }).getByRole("row", { name: /^vault-/ });

async function enterKey(page, node, key) {
  await page.goto(`${node.url}/ui/unseal`);
  await enter(page.getByLabel("Unseal key"), key);
}

/** Turns the sheets of a new vault, and returns their keys. Only one may be visible at a time. */
async function readSheets(page, titles) {
  const values = [];
  for (const title of titles) {
    await expect(page.getByRole("heading", { level: 2 })).toHaveText([title]);
    values.push(await page.locator("pre:visible").textContent());
    if (title !== titles.at(-1)) await button(page, "Next").click();
  }
  return values;
}

test("key holders bring up a new cluster, and again after an outage", async ({ cluster, page, newBrowser }) => {
  const [first, ...others] = cluster.nodes;
  const holders = [await newBrowser(), await newBrowser({ javaScriptEnabled: false }), await newBrowser()];
  const [ana, bo, cy] = holders;
  await cluster.start(...cluster.nodes);

  await test.step("a refused form keeps its numbers", async () => {
    await page.goto(first.url);
    await expect(heading(page)).toHaveText("Initialize the vault");
    await inspect(page, "init");
    await page.getByLabel("Keys needed").fill("6");
    await submit(page, "Initialize");
    await expect(alert(page)).toContainText("threshold");
    await expect(page.getByLabel("Keys needed")).toHaveValue("6");
  });

  await test.step("each key has a sheet of its own", async () => {
    await page.getByLabel("Keys needed").fill("3");
    await submit(page, "Initialize");
    await inspect(page, "init-sheet");
    const values = await readSheets(page, [...[1, 2, 3, 4, 5].map((n) => `Unseal key ${n} of 5`), "Root token"]);
    expect(new Set(values).size).toBe(6);
    [cluster.keys, cluster.rootToken] = [values.slice(0, 5), values[5]];
    await button(page, "Copy").click();
    await expect.poll(() => clipboard(page)).toBe(cluster.rootToken);
  });

  await test.step("a printed page has one key and no buttons", async () => {
    await button(page, "Back").click();
    await page.emulateMedia({ media: "print" });
    await expect(page.getByRole("button")).toHaveCount(0);
    await expect(page.getByText("Holder: _").filter({ visible: true })).toHaveCount(1);
    await expect(page.locator("pre:visible")).toHaveText([cluster.keys[4]]);
    expect((await page.pdf()).toString("latin1").match(/\/Type \/Page\b/g)).toHaveLength(1);
    await page.emulateMedia({ media: null });
    await button(page, "Next").click();
  });

  await test.step("the page warns until all keys are stored", async () => {
    const warning = page.waitForEvent("dialog").then((dialog) => dialog.dismiss().then(() => dialog.type()));
    await page.evaluate(() => void setTimeout(() => location.assign("/ui/")));
    expect(await warning).toBe("beforeunload");
    await expect(heading(page)).toHaveText("Hand out the keys");
    page.on("dialog", (dialog) => dialog.dismiss());
    await follow(page, "All are stored: continue");
    await page.goto(`${first.url}/ui/init`);
    await expect(heading(page)).toHaveText("This node is sealed");
    await inspect(page, "unseal");
  });

  await test.step("a key holder checks a key", async () => {
    await cy.goto(`${first.url}/ui/check-key`);
    await enter(cy.getByLabel("Key"), wrongKey(cluster.keys[3]));
    await expect(alert(cy)).toBeVisible();
    await expect(status(cy)).toHaveCount(0);
    await enter(cy.getByLabel("Key"), cluster.keys[3]);
    await expect(status(cy)).toContainText("Your key is valid. It is unseal key 4 of 5");
    await inspect(cy, "check-key");
    await follow(cy, "Page for key holders");
    await expect(main(cy)).toContainText("0 of 3 keys entered");
    await expect(nodeRows(cy)).toHaveCount(1);
    await expect(nodeRows(page)).toHaveCount(0);
  });

  await test.step("a wrong or repeated key does not count", async () => {
    await enterKey(ana, first, cluster.keys[0]);
    await expect(status(ana)).toContainText("Your key was accepted");
    await enterKey(cy, first, wrongKey(cluster.keys[2]));
    await expect(alert(cy)).toBeVisible();
    await expect(cy.getByLabel("Unseal key")).toBeEmpty();
    await inspect(cy, "unseal-wrong-key");
    await enterKey(cy, first, cluster.keys[0]);
    await expect(status(cy)).toContainText("This key was entered before");
    await expect(main(cy)).toContainText("1 of 3 keys entered");
  });

  await test.step("the other key holders see the progress live", async () => {
    await enterKey(bo, first, cluster.keys[1]);
    await expect(status(bo)).toContainText("Your key was accepted");
    await follow(bo, "Watch the progress");
    for (const watcher of [page, ...holders]) await expect(main(watcher)).toContainText("2 of 3 keys entered");
    await enterKey(cy, first, cluster.keys[2]);
    for (const watcher of [page, ana, bo]) await expect(heading(watcher)).toHaveText("This node is unsealed");
    await expect(ana.getByLabel("Unseal key")).toBeHidden();
    // This page reloads itself, which could interrupt a later step.
    await bo.close();
    holders[1] = await bo.context().newPage();
  });

  await test.step("new nodes join by their own pages", async () => {
    for (const node of others) {
      await cluster.untilInitialized(node);
      for (const [at, holder] of holders.entries()) await enterKey(holder, node, cluster.keys[at]);
      await expect(heading(ana)).toHaveText("This node is unsealed");
    }
    await cluster.untilHealthy();
  });

  await test.step("after an outage, only key holders see which nodes are sealed", async () => {
    await cluster.kill(...cluster.nodes);
    await expect(alert(page)).toContainText("This node does not answer");
    await cluster.start(...cluster.nodes);
    await enterKey(ana, first, cluster.keys[4]);
    await expect(nodeRows(ana)).toHaveText([/vault-1.*\ssealed/s, /vault-2\s+sealed/, /vault-3\s+sealed/]);
    await inspect(ana, "unseal-progress");
    await expect(main(page)).toContainText("1 of 3 keys entered");
    await expect(alert(page)).toBeHidden();
    expect(await page.content()).not.toMatch(/vault-[23]/);
  });

  await test.step("one ceremony unseals all nodes, without script", async () => {
    const last = holders[1];
    await enterKey(cy, first, cluster.keys[3]);
    await enterKey(last, first, cluster.keys[1]);
    await confirmOtherNodes(last);
    await expect(nodeRows(ana)).toHaveText([/unsealed/, /unsealed/, /unsealed/]);
    await inspect(ana, "unseal-done");
    await cluster.untilHealthy();
    await followLive(ana, "Open the console");
    await expect(heading(ana)).toHaveText("Log in");
  });

  await test.step("an unsealed node unseals a restarted one", async () => {
    await cluster.kill(others[0]);
    await cluster.start(others[0]);
    await ana.goto(`${first.url}/ui/unseal`);
    await expect(nodeRows(ana).nth(1)).toHaveText(/vault-2\s+sealed/);
    // The form is open if a node is sealed when the page loads.
    await ana.reload();
    for (const key of cluster.keys.slice(0, 3)) await enter(ana.getByLabel("Unseal key"), key);
    await inspect(ana, "unseal-other-nodes");
    await confirmOtherNodes(ana);
    await cluster.untilHealthy();
  });
});

/** Returns a key with one changed bit. */
function wrongKey(key) {
  const bytes = Buffer.from(key, "base64");
  bytes[bytes.length >> 1] ^= 1;
  return bytes.toString("base64");
}

async function confirmOtherNodes(page) {
  await expect(heading(page)).toHaveText("Unseal the other nodes");
  // A slow node can list the others only after a moment.
  await until(async () => {
    if (await button(page, "Show the other nodes").isVisible()) await submit(page, "Show the other nodes");
    expect(await button(page, "Unseal these nodes").isVisible()).toBe(true);
  });
  await submit(page, "Unseal these nodes");
}

test("only its holder can read a key that is encrypted with PGP", async ({ cluster, page }) => {
  const home = fs.mkdtempSync(`${process.env.HOME}/gpg-`);
  const gpg = (user, args, input) =>
    execFileSync("gpg", ["--homedir", `${home}/${user}`, "--batch", ...args], { input, encoding: "utf8", stdio: "pipe" });
  const decrypt = (user, value) => gpg(user, ["--decrypt"], Buffer.from(value, "base64"));
  const publicKey = (user) => {
    fs.mkdirSync(`${home}/${user}`, { mode: 0o700 });
    gpg(user, ["--passphrase", "", "--quick-generate-key", user, "future-default"]);
    return gpg(user, ["--export", "--armor"]);
  };
  try {
    const [ana, bo] = [publicKey("ana"), publicKey("bo")];
    // This node cannot reach the node that it should join, so the page asks for a confirmation.
    const node = cluster.nodes[1];
    await cluster.start(node);
    await until(async () => expect(String((await cluster.sealStatus(node)).warnings)).toContain("reaches no member"));
    await page.goto(node.url);
    await page.getByLabel("Number of keys").fill("2");
    await page.getByLabel("Keys needed").fill("2");
    await page.getByText("Encrypt with PGP").click();
    await page.getByLabel("PGP keys of the key holders").fill(ana + bo);
    await page.getByLabel("PGP key for the root token").fill(ana);
    await page.getByLabel("No other node of this cluster is initialized").check();
    await inspect(page, "init-pgp");
    await submit(page, "Initialize");
    await inspect(page, "init-sheet-pgp");

    const [forAna, forBo, token] = await readSheets(page, ["Unseal key 1 of 2", "Unseal key 2 of 2", "Root token"]);
    expect(() => decrypt("bo", forAna)).toThrow("decryption failed");
    await follow(page, "All are stored: continue");
    await enterKey(page, node, decrypt("ana", forAna));
    await enterKey(page, node, decrypt("bo", forBo));
    await until(() => cluster.read("sys/mounts", { node, token: decrypt("ana", token) }));
  } finally {
    for (const user of fs.readdirSync(home)) execFileSync("gpgconf", ["--homedir", `${home}/${user}`, "--kill", "all"]);
  }
});
