// The generated pages of a database engine. tests/e2e/console has the actions that need a database.
import { expect, fill, follow, inspect, status, submit, test } from "./fixtures.js";

test("a connection and its roles are created in forms", async ({ ana, vault }) => {
  await vault.write("sys/mounts/database", { type: "database" });
  const add = async (list, texts, choices) => {
    await ana.goto("/ui/settings/path/database/");
    for (const name of [list, "Add"]) await follow(ana, name);
    await fill(ana, texts);
    for (const [name, label] of Object.entries(choices)) await ana.getByLabel(name, { exact: true }).selectOption(label);
    await submit(ana, "Create");
    await expect(status(ana)).toHaveText("Created.");
  };
  const url = "postgresql://{{username}}:{{password}}@127.0.0.1:1/shop";
  const connection = { name: "shop", connection_url: url, username: "keystead", password: "first", allowed_roles: "*" };
  await add("Connections", connection, { plugin_name: "PostgreSQL", verify_connection: "no" });
  await expect(ana.getByLabel("connection_url", { exact: true })).toHaveValue(url);
  await inspect(ana, "database-connection");

  const sql = `CREATE ROLE "{{name}}" PASSWORD '{{password}}';\n\nGRANT SELECT, INSERT\n  ON items TO "{{name}}";`;
  await add("Roles", { name: "app", db_name: "shop", creation_statements: sql }, {});
  expect((await vault.read("database/roles/app")).creation_statements).toEqual([sql]);
  await inspect(ana, "database-role");

  const fixed = { name: "reports", db_name: "shop", username: "reports", rotation_period: "24h" };
  await add("Static roles", fixed, { skip_import_rotation: "yes" });
});
