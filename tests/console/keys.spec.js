// The pages about transit keys.
import { alert, button, confirm, expect, follow, heading, inspect, main, status, submit, test } from "./fixtures.js";

/** Runs an operation in the form "Try it". */
async function tryKey(page, operation, input) {
  await page.getByLabel("Input").fill(input);
  await submit(page, operation);
}

const outcome = (page) => page.locator("#outcome");

test("a rotated key decrypts what its first version has encrypted", async ({ ana, vault }) => {
  await ana.goto("/ui/keys/transit/");
  await inspect(ana, "key-list-empty");
  await follow(ana, "New key");
  await ana.getByLabel("Name").fill("orders");
  await ana.getByLabel("Automatic rotation").selectOption("Every 90 days");
  await ana.getByLabel("Description").fill("Addresses in the table of orders");
  await ana.getByLabel("Tags").fill("team=payments\nstage=production");
  await inspect(ana, "key-new");
  await submit(ana, "Create");
  await expect(heading(ana)).toHaveText("orders enabled");
  await expect(main(ana)).toContainText("in 90 days");
  await expect(main(ana)).toContainText("team=payments");

  await tryKey(ana, "Encrypt", "12 Harbour Street");
  await expect(outcome(ana)).toHaveText(/^vault:v1:/);
  const ciphertext = await outcome(ana).textContent();
  expect(atob((await vault.write("transit/decrypt/orders", { ciphertext })).plaintext)).toBe("12 Harbour Street");
  await ana.goto("/ui/keys/transit/orders");
  await submit(ana, "Rotate");
  await expect(ana.getByRole("rowheader")).toHaveText(["2 latest", "1"]);
  await tryKey(ana, "Encrypt", "12 Harbour Street");
  await expect(outcome(ana)).toHaveText(/^vault:v2:/);
  await inspect(ana, "key");
  await tryKey(ana, "Decrypt", ciphertext);
  await expect(outcome(ana)).toHaveText("12 Harbour Street");
});

test("a signature is valid only for its input", async ({ ana }) => {
  await ana.goto("/ui/keys/transit/?view=new");
  await ana.getByLabel("Name").fill("releases");
  await ana.getByLabel("Type").selectOption("ed25519");
  await submit(ana, "Create");
  await expect(button(ana, "Encrypt")).toHaveCount(0);
  await tryKey(ana, "Sign", "shop 2.4.0");
  await submit(ana, "Verify");
  await expect(status(ana)).toHaveText("The signature is valid.");
  await inspect(ana, "key-signature");
  await tryKey(ana, "Verify", "shop 2.4.1");
  await expect(status(ana)).toHaveText("The signature is not valid for this input.");
});

test("a key is disabled, and its deletion is scheduled and cancelled", async ({ ana, vault }) => {
  const encrypts = async () => (await vault.request("POST", "transit/encrypt/invoices", { plaintext: "" })).status === 200;
  await vault.write("transit/keys/invoices");
  await ana.goto("/ui/keys/transit/invoices");
  await confirm(ana, "Disable the key", "orders");
  await expect(alert(ana)).toContainText("Nothing was done");
  expect(await encrypts()).toBe(true);
  await confirm(ana, "Disable the key", "invoices");
  await expect(heading(ana)).toHaveText("invoices disabled");
  expect(await encrypts()).toBe(false);

  await confirm(ana, "Schedule the deletion", "invoices");
  await expect(main(ana)).toContainText("This key will be destroyed in 30 days");
  await inspect(ana, "key-pending-deletion");
  await follow(ana, "transit");
  await expect(ana.getByRole("row", { name: "invoices" })).toContainText("pending deletion");
  await inspect(ana, "key-list");
  await follow(ana, "invoices");
  await submit(ana, "Cancel the deletion");
  await expect(heading(ana)).toHaveText("invoices disabled");
  await submit(ana, "Enable");
  expect(await encrypts()).toBe(true);
});
