// The pages about policies, entities and groups.
import { alert, button, confirm, expect, follow, heading, inspect, link, main, status, submit, test } from "./fixtures.js";

test("the policy editor names the wrong line", async ({ ana, vault }) => {
  const policy = (capability) =>
    `# Nightly reports\npath "secret/data/reports/*" {\n  capabilities = ["${capability}"]\n}\n`;
  const editor = ana.getByLabel("Rules in HCL or JSON");
  await follow(ana, "Access");
  await inspect(ana, "policies");
  await follow(ana, "New policy");
  await ana.getByLabel("Name").fill("reports");
  await editor.fill(policy("reed"));
  await button(ana, "Save").click();
  await expect(main(ana)).toContainText('The mistake is in line 3: capabilities = ["reed"]');
  await expect(editor).toHaveValue(policy("reed"));
  await expect(editor).toBeFocused();
  await inspect(ana, "policy-mistake");

  await editor.fill(policy("read"));
  await submit(ana, "Save");
  expect((await vault.read("sys/policies/acl/reports")).policy).toBe(policy("read"));
  await inspect(ana, "policy");
  await confirm(ana, "Delete the policy", "report");
  await expect(alert(ana)).toContainText("Nothing was done");
  await confirm(ana, "Delete the policy", "reports");
  await expect(status(ana)).toHaveText("Deleted.");
  await expect(link(ana, "reports")).toHaveCount(0);
});

test("the check of a token names the rule", async ({ ana, vault }) => {
  const token = await vault.token("payments");
  const check = async (capability) => {
    await ana.getByLabel("Capability").selectOption(capability);
    await ana.getByLabel("API path").fill("secret/data/payments/db");
    await ana.getByLabel("Token", { exact: true }).fill(token);
    await submit(ana, "Check");
  };
  await ana.goto("/ui/access/check");
  await check("read");
  await expect(status(ana).getByRole("heading")).toHaveText("Allowed");
  await expect(status(ana)).toContainText('path "secret/data/payments/*" in payments, line 1');
  expect(await ana.content()).not.toContain(token);
  await inspect(ana, "policy-check");
  await check("delete");
  await expect(status(ana).getByRole("heading")).toHaveText("Denied");
});

test("entities and groups link to each other", async ({ ana, vault }) => {
  const { accessor } = await vault.read("sys/auth/userpass");
  const entity = await vault.write("identity/entity", { name: "cy", metadata: { office: "Lisbon" } });
  await vault.write("identity/entity-alias", { name: "cy.costa", canonical_id: entity.id, mount_accessor: accessor });
  await vault.write("identity/group", { name: "payments-team", policies: ["payments"], member_entity_ids: [entity.id] });
  await follow(ana, "Access");
  await follow(ana, "Entities");
  await inspect(ana, "entities");
  await follow(ana, "cy");
  await expect(main(ana)).toContainText("cy.costa at auth/userpass/");
  await expect(main(ana)).toContainText("office=Lisbon");
  await inspect(ana, "entity");
  await follow(ana, "payments-team");
  await expect(link(ana, "cy")).toBeVisible();
  await inspect(ana, "group");
  await follow(ana, "Groups");
  await follow(ana, "payments-team");
  await follow(ana, "payments");
  await expect(heading(ana)).toHaveText("payments");
});
