// The page about the cluster, while nodes fail.
import {
  alert, button, confirm, expect, followLive, heading, inspect, link, logInWithToken, main, status, test,
} from "./fixtures.js";
import { until } from "./servers.js";

const HEALTHY = "Serving. It tolerates the failure of 1 node.";
const NO_LEADER = "No leader: this node serves no requests.";
const card = (page, node) => page.getByRole("listitem").filter({ has: page.getByRole("heading", { name: node.name }) });
const leaderCard = (page) => page.getByRole("listitem").filter({ has: page.getByText("leader", { exact: true }) });

test("a session is valid on every node", async ({ ana, vault }) => {
  for (const node of vault.nodes) {
    await ana.goto(`${node.url}/ui/`);
    await expect(heading(ana)).toHaveText("Cluster");
    await expect(card(ana, node)).toContainText("This node");
  }
});

test("an operator downloads a snapshot", async ({ ana, vault }) => {
  await ana.goto("/ui/cluster");
  await expect(main(ana)).toContainText(HEALTHY);
  await inspect(ana, "cluster");
  const [download] = await Promise.all([ana.waitForEvent("download"), button(ana, "Download a snapshot").press("Enter")]);
  expect(download.suggestedFilename()).toMatch(/^keystead-\d{14}\.snap$/);
  expect(vault.keystead("operator", "raft", "snapshot", "inspect", await download.path())).toMatch(/index/i);
});

test("an operator watches the cluster lose its nodes", async ({ cluster, page }) => {
  await cluster.startUnsealed();
  const askToStop = (node, answer) => until(async () => {
    await page.reload();
    expect(String(await status(page).allInnerTexts())).toContain(`It is ${answer} to stop ${node.name} now.`);
  });

  await test.step("the leader steps down if its name is typed", async () => {
    await logInWithToken(page, cluster.url, cluster.rootToken);
    await page.goto(`${cluster.url}/ui/cluster`);
    await confirm(page, "Make the leader step down", "vault-9");
    await expect(alert(page)).toContainText("Nothing was done");
    const old = await cluster.leader();
    await page.goto(`${cluster.url}/ui/cluster`);
    await confirm(page, "Make the leader step down", old.name);
    await expect(status(page)).toHaveText("The leader has stepped down.");
    await expect(leaderCard(page)).not.toContainText(old.name);
    await cluster.untilHealthy();
  });

  const leader = await cluster.leader();
  const [shown, third] = cluster.nodes.filter((node) => node !== leader);

  await test.step("a node of a healthy cluster is safe to stop", async () => {
    await page.goto(`${shown.url}/ui/cluster`);
    await followLive(page, `Is it safe to stop ${third.name}?`);
    await askToStop(third, "safe");
    await inspect(page, "cluster-safe-to-stop");
  });

  await test.step("a killed leader is seen without a reload or a new login", async () => {
    await page.goto(`${shown.url}/ui/cluster`);
    await page.evaluate(() => (window.isSamePage = true));
    await cluster.kill(leader);
    await expect(card(page, leader)).toContainText("unreachable");
    await expect(leaderCard(page)).toContainText(new RegExp(`${shown.name}|${third.name}`));
    await expect(main(page)).toContainText("Serving, but it tolerates no failure of a node.");
    await expect(main(page)).toContainText(`${leader.name} does not answer. Start it`);
    expect(await page.evaluate(() => window.isSamePage)).toBe(true);
    await inspect(page, "cluster-node-down");
  });

  await test.step("no other node is safe to stop then", async () => {
    await followLive(page, `Is it safe to stop ${third.name}?`);
    await askToStop(third, "not safe");
  });

  await test.step("the page works without a quorum", async () => {
    await page.goto(`${shown.url}/ui/cluster`);
    await cluster.kill(third);
    await expect(main(page)).toContainText(NO_LEADER);
    await page.goto(`${shown.url}/ui/`);
    await expect(main(page)).toContainText(NO_LEADER);
    await inspect(page, "cluster-no-quorum");
  });

  await test.step("a restarted node is shown as sealed", async () => {
    await cluster.start(third);
    await expect(link(card(page, third), "Unseal")).toBeVisible();
    await expect(main(page)).toContainText(`${third.name} is sealed.`);
    await inspect(page, "cluster-node-sealed");
  });

  await test.step("the page says when its own node is gone", async () => {
    await cluster.kill(shown);
    await expect(alert(page)).toContainText("This node does not answer");
    await inspect(page, "cluster-offline");
  });
});
