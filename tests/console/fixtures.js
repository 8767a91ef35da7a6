// The fixtures of all tests, the steps of a user, and the checks for each kind of page.
import fs from "node:fs";
import AxeBuilder from "@axe-core/playwright";
import { test as base, expect } from "@playwright/test";
import { Cluster, DEADLINE_MS } from "./servers.js";

export { expect };

const MAX_PAGE_BYTES = 200_000;
const CONSOLE_HOST = "127.0.0.1";
/** axe-core, which a page loads only once. */
const AXE_SOURCE = `if (!window.axe) { ${fs.readFileSync(require.resolve("axe-core/axe.min.js"), "utf8")}\n}`;

const PAYMENTS_POLICY = `path "secret/data/payments/*" {
  capabilities = ["create", "read", "update"]
}

path "secret/metadata/*" {
  capabilities = ["list", "read"]
}
`;

/** Adds the engines, policies and users that all tests share. */
async function populate(vault) {
  const kv = { type: "kv", options: { version: "2" }, description: "Passwords and API keys of applications" };
  await vault.write("sys/mounts/secret", kv);
  await vault.write("sys/mounts/transit", { type: "transit", description: "Keys of the shop" });
  await vault.write("sys/auth/userpass", { type: "userpass" });
  await vault.write("sys/policies/acl/payments", { policy: PAYMENTS_POLICY });
  const everything = 'path "*" { capabilities = ["create", "read", "update", "patch", "delete", "list", "sudo"] }';
  await vault.write("sys/policies/acl/admin", { policy: everything });
  await vault.write("auth/userpass/users/ana", { password: "ana-password", token_policies: "admin" });
  await vault.write("auth/userpass/users/bo", { password: "bo-password", token_policies: "payments" });
  await vault.write("secret/data/payments/stripe", { data: { api_key: "example-4eC39HqLyjWDarjt" } });
}

/** Collects what no page of the console may cause: errors, CSP violations, and requests to other hosts. */
function watch(context, problems) {
  const isConsole = (url) => URL.parse(url)?.hostname === CONSOLE_HOST;
  context.on("weberror", (event) => problems.push(`exception: ${event.error()}`));
  context.on("console", (message) => {
    const { url } = message.location();
    // Chromium also reports the status of a refused form, and a node that a test has killed.
    const isStatus = message.text().startsWith("Failed to load resource") && !url.includes("/ui/assets/");
    if (message.type() === "error" && !isStatus && isConsole(url || message.page()?.url())) {
      problems.push(`error at ${url}: ${message.text()}`);
    }
  });
  context.on("request", (request) => {
    if (request.isNavigationRequest() || request.url().startsWith("data:")) return;
    const [from, to] = [request.frame().url(), request.url()];
    if (isConsole(from) && !isConsole(to) && !request.headers().referer?.includes("//localhost:")) {
      problems.push(`${from} has requested ${to}`);
    }
  });
}

export const test = base.extend({
  /** An unsealed cluster that the tests share. They must not stop its nodes. */
  sharedCluster: [async ({}, use) => {
    const cluster = new Cluster();
    try {
      await cluster.configure();
      await cluster.startUnsealed();
      await populate(cluster);
      await use(cluster);
    } catch (error) {
      cluster.printLogs();
      throw error;
    } finally {
      await cluster.remove();
    }
  }, { scope: "worker", timeout: 5 * DEADLINE_MS }],

  /** The shared cluster. A failed test prints its logs. */
  vault: async ({ sharedCluster }, use, info) => {
    await use(sharedCluster);
    if (info.status !== "passed") sharedCluster.printLogs();
  },

  /** A cluster for one test, whose nodes are not started yet. */
  cluster: async ({}, use, info) => {
    const cluster = new Cluster();
    await cluster.configure();
    await use(cluster);
    if (info.status !== "passed") cluster.printLogs();
    await cluster.remove();
  },

  /** Opens a page in a browser context of its own, which has no cookies. */
  newBrowser: async ({ browser }, use, info) => {
    const [contexts, problems] = [[], []];
    await use(async (options) => {
      const context = await browser.newContext(options);
      contexts.push(context);
      watch(context, problems);
      return context.newPage();
    });
    for (const page of info.status === "passed" ? [] : contexts.flatMap((context) => context.pages())) {
      console.log(`== ${page.url()}\n${await main(page).ariaSnapshot({ timeout: 5_000 }).catch(String)}`);
    }
    for (const context of contexts) await context.close();
    expect(problems).toEqual([]);
  },

  page: async ({ newBrowser }, use) => use(await newBrowser()),

  /** A page of the shared cluster, on which the administrator `ana` is logged in. */
  ana: async ({ newBrowser, vault }, use) => {
    const page = await newBrowser({ baseURL: vault.url });
    // The tests share one session, because the hash of a password is slow in a debug build.
    if (vault.cookiesOfAna) {
      await page.context().addCookies(vault.cookiesOfAna);
      await page.goto("/ui/secrets");
    } else {
      await logIn(page, vault.url, "ana");
      vault.cookiesOfAna = await page.context().cookies();
    }
    await use(page);
  },
});

export const button = (page, name) => page.getByRole("button", { name, exact: true });
export const link = (page, name) => page.getByRole("link", { name, exact: true });
export const heading = (page) => page.getByRole("heading", { level: 1 });
export const alert = (page) => page.getByRole("alert");
export const status = (page) => page.getByRole("status");
export const main = (page) => page.getByRole("main");
export const clipboard = (page) => page.evaluate(() => navigator.clipboard.readText());

/** Clicks an element, and waits until the next page and its script are loaded. */
export async function open(element) {
  await Promise.all([element.page().waitForEvent("load"), element.click()]);
}

export const submit = (page, name) => open(button(page, name));
export const follow = (page, name) => open(link(page, name));

/** Fills in a field, and sends its form with the keyboard. A live update could move a button during a click. */
export async function enter(field, text) {
  await field.fill(text);
  await Promise.all([field.page().waitForEvent("load"), field.press("Enter")]);
}

/** Fills in the fields with these labels. */
export async function fill(page, texts) {
  for (const [label, text] of Object.entries(texts)) await page.getByLabel(label, { exact: true }).fill(text);
}

/** Returns a masked value of the page that shows the answer to an action. */
export const answer = (page, name) => page.locator(`[aria-label="Show ${name}"] + pre`).textContent();

/** Follows a link without a click, because a live update can replace the link. */
export async function followLive(page, name) {
  await page.goto(new URL(await link(page, name).getAttribute("href"), page.url()).href);
}

/** Opens the form of a destructive action, types a name into it, and sends it. */
export async function confirm(page, summary, name) {
  const form = page.getByRole("group").filter({ has: page.getByText(summary, { exact: true }) });
  await form.getByText(summary, { exact: true }).first().press("Enter");
  await enter(form.getByLabel("to confirm"), name);
}

/** Fills in and sends the login form for a username. */
export async function enterPassword(page, username, password = `${username}-password`) {
  await page.getByLabel("Username").fill(username);
  await page.getByLabel("Password").fill(password);
  await submit(page, "Log in");
}

export async function logIn(page, url, username) {
  await page.goto(`${url}/ui/login?method=userpass&next=/ui/secrets`);
  await enterPassword(page, username);
  await expect(button(page, "Log out")).toBeVisible();
}

export async function logInWithToken(page, url, token) {
  await page.goto(`${url}/ui/login`);
  await page.getByLabel("Token").fill(token);
  await submit(page, "Log in");
  await expect(button(page, "Log out")).toBeVisible();
}

/** Checks the size, the accessibility and the narrow layout of a page. `name` is that of its screenshots. */
export async function inspect(page, name) {
  const directory = process.env.KEYSTEAD_SCREENSHOTS;
  const screenshot = (variant) =>
    directory && page.screenshot({ path: `${directory}/${name}-${variant}.png`, fullPage: true, caret: "initial" });
  await page.waitForLoadState();
  // Live updates pause, because they would replace elements while axe-core examines them.
  const live = await page.evaluateHandle(() => [...document.querySelectorAll("[data-live]")]);
  await live.evaluate((parts) => parts.forEach((part) => part.removeAttribute("data-live")));

  const bytes = await page.evaluate(() => {
    const assets = performance.getEntriesByType("resource").filter((entry) => entry.name.includes("/ui/assets/"));
    const html = Math.max(performance.getEntriesByType("navigation")[0].decodedBodySize, document.body.outerHTML.length);
    return [...new Map(assets.map((asset) => [asset.name, asset.decodedBodySize])).values()].reduce((a, b) => a + b, html);
  });
  expect.soft(bytes, `bytes of ${name}`).toBeLessThanOrEqual(MAX_PAGE_BYTES);

  for (const colorScheme of ["dark", "light"]) {
    await page.emulateMedia({ colorScheme });
    await screenshot(colorScheme);
    // The legacy mode needs no second page. It differs only for frames.
    const axe = new AxeBuilder({ page, axeSource: AXE_SOURCE }).setLegacyMode();
    axe.options({ resultTypes: ["violations"], preload: false });
    // The dark scheme changes only colours.
    if (colorScheme === "dark") axe.withRules(["color-contrast", "link-in-text-block"]);
    const serious = (await axe.analyze()).violations.filter(({ impact }) => ["serious", "critical"].includes(impact));
    const findings = serious.flatMap(({ id, nodes }) => nodes.map((node) => `${id}: ${node.html} ${node.failureSummary}`));
    expect.soft(findings, `accessibility of ${name} (${colorScheme})`).toEqual([]);
  }

  const wide = page.viewportSize();
  await page.setViewportSize({ width: 375, height: 700 });
  await page.waitForFunction(() => innerWidth === 375);
  await screenshot("phone");
  const overflow = await page.evaluate(() => document.documentElement.scrollWidth - document.documentElement.clientWidth);
  expect.soft(overflow, `horizontal overflow of ${name} on a phone`).toBe(0);
  await page.setViewportSize(wide);
  await page.waitForFunction((width) => innerWidth === width, wide.width);
  await live.evaluate((parts) => parts.forEach((part) => part.setAttribute("data-live", "")));
}
