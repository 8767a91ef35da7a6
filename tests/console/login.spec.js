// The logins, and the end of a session.
import { createHmac } from "node:crypto";
import {
  alert, button, enterPassword, expect, follow, heading, inspect, link, logIn, logInWithToken, status, submit, test,
} from "./fixtures.js";
import { until } from "./servers.js";

const SECRET_PAGE = "/ui/secrets/secret/payments/stripe";
/** A code is also valid in the next period, so none expires during a test. */
const TOTP_PERIOD_S = 3_600;

/** Opens a secret without a session, and chooses an auth method on the login page. */
async function beginLogin(page, vault, method, mount) {
  await page.goto(vault.url + SECRET_PAGE);
  await follow(page, method);
  if (mount) await page.getByLabel("Mount path").fill(mount);
}

async function expectSecretPage(page, user) {
  await expect(heading(page)).toHaveText("stripe");
  await expect(page.getByRole("banner")).toContainText(user);
}

test("a token logs in, and stays valid after the logout", async ({ page, vault }) => {
  const token = await vault.token("payments");
  await page.goto(vault.url + SECRET_PAGE);
  await inspect(page, "login-token");
  await page.getByLabel("Token").fill("hvs.wrong");
  await submit(page, "Log in");
  await expect(alert(page)).toContainText("This token is not valid");
  await page.getByLabel("Token").fill(token);
  await submit(page, "Log in");
  await expectSecretPage(page, "token");
  await submit(page, "Log out");
  await vault.read("auth/token/lookup-self", { token });
});

test("a username logs in", async ({ page, vault }) => {
  await beginLogin(page, vault, "Username");
  await enterPassword(page, "bo", "wrong");
  await expect(alert(page)).toContainText("invalid username or password");
  await expect(page.getByLabel("Username")).toHaveValue("bo");
  await expect(page.getByLabel("Password")).toBeEmpty();
  await inspect(page, "login-username");
  await enterPassword(page, "bo");
  await expectSecretPage(page, "bo");
});

test("the logout revokes the token of the login", async ({ page, vault }) => {
  await logIn(page, vault.url, "bo");
  const cookies = await page.context().cookies();
  await submit(page, "Log out");
  await expect(status(page)).toHaveText("You are logged out.");
  expect(await page.context().cookies()).toEqual([]);
  await page.context().addCookies(cookies);
  await page.goto(vault.url + SECRET_PAGE);
  await expect(status(page)).toHaveText("Your session has ended. Log in again.");
});

test("a user of an LDAP directory logs in", async ({ page, vault }) => {
  await vault.write("sys/auth/ldap", { type: "ldap" });
  await vault.write("auth/ldap/config", await vault.startLdap());
  await vault.write("auth/ldap/groups/developers", { policies: "payments" });
  await beginLogin(page, vault, "LDAP");
  await enterPassword(page, "lena", "wrong");
  await expect(alert(page)).toContainText("invalid credentials");
  await enterPassword(page, "lena");
  await expectSecretPage(page, "lena");
});

/** Enables OIDC at a mount, with a provider of its own. Returns the callback address. */
async function enableOidc(vault, mount) {
  const callback = `${vault.url}/ui/vault/auth/${mount}/oidc/callback`;
  await vault.write(`sys/auth/${mount}`, { type: "oidc" });
  await vault.write(`auth/${mount}/config`, { ...(await vault.startOidc(callback)), default_role: "people" });
  const role = { user_claim: "sub", allowed_redirect_uris: [callback], token_policies: "payments" };
  await vault.write(`auth/${mount}/role/people`, role);
  return callback;
}

/** Logs in at the provider, up to its page that asks for consent. */
async function visitProvider(page, user) {
  await button(page, "Log in").click();
  await page.waitForURL((url) => url.hostname === "localhost");
  await page.getByPlaceholder("Enter any login").fill(user);
  await page.getByPlaceholder("and password").fill("any");
  await submit(page, "Sign-in");
}

test("a user logs in at an OIDC provider on another site", async ({ page, vault }) => {
  await enableOidc(vault, "oidc");
  await beginLogin(page, vault, "OIDC");
  await inspect(page, "login-oidc");
  await visitProvider(page, "olga");
  const binding = async () => (await page.context().cookies()).find(({ name }) => name === "keystead_oidc");
  expect(await binding()).toMatchObject({ httpOnly: true, secure: true, sameSite: "Lax", path: "/ui/vault" });
  expect((await binding()).expires - Date.now() / 1_000).toBeLessThan(610);
  await button(page, "Continue").click();
  await expectSecretPage(page, "olga");
  expect(await binding()).toBeUndefined();
});

test("an OIDC callback is refused in another browser", async ({ page, vault, newBrowser }) => {
  const callback = await enableOidc(vault, "partners");
  await beginLogin(page, vault, "OIDC", "partners");
  await visitProvider(page, "mallory");
  // Without its cookie, the attacker's browser does not use up the code.
  await page.context().clearCookies({ name: "keystead_oidc" });
  await submit(page, "Continue");
  expect(page.url()).toContain(`${callback}?code=`);

  const victim = await newBrowser();
  await victim.goto(page.url());
  await expect(alert(victim)).toContainText("This login began in another browser");
  // The cookie of the victim's own login does not fit either.
  await beginLogin(victim, vault, "OIDC", "partners");
  await visitProvider(victim, "olga");
  await victim.goto(page.url());
  await expect(alert(victim)).toContainText("This login began in another browser");
  expect((await victim.context().cookies()).map(({ name }) => name)).not.toContain("keystead_session");
});

/** Returns the present code for an otpauth URL (RFC 6238). */
function totp(url) {
  const letters = [...new URL(url).searchParams.get("secret")];
  const bits = letters.map((letter) => "ABCDEFGHIJKLMNOPQRSTUVWXYZ234567".indexOf(letter).toString(2).padStart(5, "0"));
  const key = Buffer.from(bits.join("").match(/.{8}/g).map((byte) => parseInt(byte, 2)));
  const counter = Buffer.alloc(8);
  counter.writeUInt32BE(Math.floor(Date.now() / 1_000 / TOTP_PERIOD_S), 4);
  const mac = createHmac("sha1", key).update(counter).digest();
  return String((mac.readUInt32BE(mac[19] & 15) & 0x7fff_ffff) % 1e6).padStart(6, "0");
}

/** Enables userpass at a mount with the user `mia`, who needs a code. Returns the ids of the method and her entity. */
async function enableMfa(vault, mount, settings) {
  await vault.write(`sys/auth/${mount}`, { type: "userpass" });
  await vault.write(`auth/${mount}/users/mia`, { password: "mia-password", token_policies: "payments" });
  const { entity_id } = await vault.write(`auth/${mount}/login/mia`, { password: "mia-password" });
  const method = { method_name: mount, issuer: "Example", period: TOTP_PERIOD_S, ...settings };
  const { method_id } = await vault.write("identity/mfa/method/totp", method);
  const { accessor } = await vault.read(`sys/auth/${mount}`);
  const enforcement = { mfa_method_ids: [method_id], auth_method_accessors: [accessor] };
  await vault.write(`identity/mfa/login-enforcement/${mount}`, enforcement);
  return { method_id, entity_id };
}

test("a login with MFA needs the right code", async ({ page, vault }) => {
  const { url } = await vault.write("identity/mfa/method/totp/admin-generate", await enableMfa(vault, "staff"));
  await beginLogin(page, vault, "Username", "staff");
  await enterPassword(page, "mia");
  await inspect(page, "login-mfa");
  await page.getByLabel("Code").fill("12345");
  await submit(page, "Log in");
  await expect(alert(page)).toBeVisible();
  expect(await page.context().cookies()).toEqual([]);
  await page.getByLabel("Code").fill(totp(url));
  await submit(page, "Log in");
  await expectSecretPage(page, "mia");
});

test("a user enrols for MFA during the login", async ({ page, vault }) => {
  await enableMfa(vault, "contractors", { enable_self_enrollment: true });
  await beginLogin(page, vault, "Username", "contractors");
  await enterPassword(page, "mia");
  expect(await page.getByRole("img", { name: "Barcode" }).evaluate((image) => image.naturalWidth)).toBeGreaterThan(0);
  await inspect(page, "login-mfa-enrolment");
  await page.getByRole("textbox", { name: "Code" }).fill(totp(await page.getByText("otpauth://").textContent()));
  await submit(page, "Log in");
  await expectSecretPage(page, "mia");
});

test("an expired session keeps the typed secret", async ({ page, vault }) => {
  const token = (await vault.write("auth/userpass/login/bo", { password: "bo-password" })).client_token;
  await logInWithToken(page, vault.url, token);
  await page.goto(`${vault.url}/ui/secrets/secret/payments/?view=new`);
  await page.getByLabel("Name").fill("paypal");
  await page.getByLabel("Field 1", { exact: true }).fill("password");
  await page.getByLabel("Value 1").fill("typed with care");
  await vault.write("auth/token/renew", { token, increment: "1s" });
  await until(() => expect(vault.read("auth/token/lookup-self", { token })).rejects.toThrow('"status":403'));

  await button(page, "Save").click();
  await expect(alert(page)).toContainText("Your session has ended, so nothing was saved.");
  await expect(page.getByLabel("Value 1")).toHaveValue("typed with care");
  await inspect(page, "session-expired");
  const [tab] = await Promise.all([page.context().waitForEvent("page"), link(page, "Log in again in a new tab").click()]);
  await tab.waitForURL("**/ui/login");
  await follow(tab, "Username");
  await enterPassword(tab, "bo");
  await tab.close();
  await submit(page, "Save");
  expect((await vault.read("secret/data/payments/paypal")).data).toEqual({ password: "typed with care" });
});
