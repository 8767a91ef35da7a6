// The pages about certificates, and the generated forms of a pki engine.
import fs from "node:fs";
import { alert, confirm, enter, expect, fill, follow, heading, inspect, link, status, submit, test } from "./fixtures.js";

test("a certificate of a new role is found and revoked", async ({ ana, vault }) => {
  vault.keystead("pki", "init", `-address=${vault.url}`, "-ca-cert=ca.pem", "-domain=example.internal", "-name=Example");
  await follow(ana, "Certificates");
  await follow(ana, "pki/");
  await follow(ana, "Roles");
  await ana.goto(`${ana.url()}?view=new`);
  await fill(ana, { name: "shop", allowed_domains: "shop.internal", ttl: "48h" });
  await ana.getByLabel("allow_subdomains", { exact: true }).selectOption("yes");
  await submit(ana, "Create");
  await expect(status(ana)).toHaveText("Created.");
  await inspect(ana, "pki-role");

  await vault.write("pki/issue/server", { common_name: "shop.example.internal" });
  const issued = await vault.write("pki/issue/shop", { common_name: "www.shop.internal", alt_names: "cart.shop.internal" });
  await ana.goto("/ui/certificates/pki/");
  await enter(ana.getByLabel("Name or serial number"), "shop");
  const names = [/Example Issuing CA 1/, /Example Root CA 1/, /www.shop.internal\s+and 1 more/, /shop.example.internal/];
  await expect(ana.getByRole("rowheader")).toHaveText(names);
  await inspect(ana, "certificate-list");

  await follow(ana, "www.shop.internal");
  await inspect(ana, "certificate");
  await confirm(ana, "Revoke", "another name");
  await expect(alert(ana)).toContainText("Nothing was done");
  await confirm(ana, "Revoke", "www.shop.internal");
  await expect(heading(ana)).toHaveText("www.shop.internal revoked");
  expect((await vault.read("pki/certs/revoked?list=true")).keys).toEqual([issued.serial_number]);

  await follow(ana, "pki");
  await expect(link(ana, "www.shop.internal")).toHaveCount(0);
  await follow(ana, "Example Root CA 1");
  const [file] = await Promise.all([ana.waitForEvent("download"), link(ana, "Download").click()]);
  expect(fs.readFileSync(await file.path(), "utf8").trim()).toBe((await vault.read("pki-root/cert/ca")).certificate.trim());
});
