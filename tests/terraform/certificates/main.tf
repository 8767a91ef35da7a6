# A root CA, an intermediate CA, a certificate, and a CA for SSH. tests/e2e/certificates/tools/clients.rs applies it.
terraform {
  required_providers { vault = { source = "registry.terraform.io/hashicorp/vault" } }
}
resource "vault_mount" "m" {
  for_each              = { root = "pki", pki = "pki", ssh = "ssh" }
  path                  = each.key
  type                  = each.value
  max_lease_ttl_seconds = 315360000
}
locals { pki = vault_mount.m["pki"].path }
resource "vault_pki_secret_backend_root_cert" "root" {
  backend     = vault_mount.m["root"].path
  type        = "internal"
  common_name = "Example Root CA"
  issuer_name = "root-1"
  key_type    = "ec"
  key_bits    = 256
  ttl         = "87600h"
}
resource "vault_pki_secret_backend_key" "issuing" {
  backend  = local.pki
  type     = "internal"
  key_name = "issuing-1"
  key_type = "ec"
  key_bits = 256
}
resource "vault_pki_secret_backend_intermediate_cert_request" "issuing" {
  backend     = local.pki
  type        = "existing"
  key_ref     = vault_pki_secret_backend_key.issuing.key_id
  common_name = "Example Issuing CA"
}
resource "vault_pki_secret_backend_root_sign_intermediate" "issuing" {
  backend               = vault_pki_secret_backend_root_cert.root.backend
  csr                   = vault_pki_secret_backend_intermediate_cert_request.issuing.csr
  common_name           = "Example Issuing CA"
  permitted_dns_domains = ["example.internal"]
  ttl                   = "43800h"
  revoke                = true
}
resource "vault_pki_secret_backend_intermediate_set_signed" "issuing" {
  backend     = local.pki
  certificate = vault_pki_secret_backend_root_sign_intermediate.issuing.certificate_bundle
}
resource "vault_pki_secret_backend_issuer" "issuing" {
  backend     = local.pki
  issuer_ref  = vault_pki_secret_backend_intermediate_set_signed.issuing.imported_issuers[0]
  issuer_name = "issuing-1"
}
resource "vault_pki_secret_backend_config_issuers" "c" {
  backend = local.pki
  default = vault_pki_secret_backend_issuer.issuing.issuer_id
}
resource "vault_pki_secret_backend_config_urls" "c" {
  backend                 = local.pki
  crl_distribution_points = ["http://vault.example.internal/v1/pki/crl"]
}
resource "vault_pki_secret_backend_crl_config" "c" {
  backend      = local.pki
  expiry       = "48h"
  auto_rebuild = true
}
resource "vault_pki_secret_backend_config_cluster" "c" {
  backend = local.pki
  path    = "https://vault.example.internal/v1/pki"
}
resource "vault_pki_secret_backend_config_acme" "c" {
  backend                  = vault_pki_secret_backend_config_cluster.c.backend
  enabled                  = true
  default_directory_policy = "role:${vault_pki_secret_backend_role.web.name}"
}
resource "vault_pki_secret_backend_config_auto_tidy" "c" {
  backend         = local.pki
  enabled         = true
  tidy_cert_store = true
}
resource "vault_pki_secret_backend_role" "web" {
  backend          = local.pki
  name             = "web"
  issuer_ref       = vault_pki_secret_backend_issuer.issuing.issuer_name
  allowed_domains  = ["example.internal"]
  allow_subdomains = true
  ttl              = 86400
  policy_identifier {
    oid = "1.3.6.1.4.1.32473.1"
    cps = "https://example.internal/cps"
  }
}
resource "vault_pki_secret_backend_cert" "www" {
  backend     = local.pki
  name        = vault_pki_secret_backend_role.web.name
  common_name = "www.example.internal"
  revoke      = true
}
resource "vault_ssh_secret_backend_ca" "c" {
  backend              = vault_mount.m["ssh"].path
  generate_signing_key = true
  key_type             = "ed25519"
}
resource "vault_ssh_secret_backend_role" "admin" {
  backend                 = vault_mount.m["ssh"].path
  name                    = "admin"
  key_type                = "ca"
  allow_user_certificates = true
  allowed_users           = "admin"
  default_extensions      = { permit-pty = "" }
  allowed_user_key_config {
    type    = "rsa"
    lengths = [3072, 4096]
  }
}
resource "vault_ssh_secret_backend_role" "guest" {
  backend      = vault_mount.m["ssh"].path
  name         = "guest"
  key_type     = "otp"
  default_user = "guest"
  cidr_list    = "10.0.0.0/8"
}
output "root" { value = vault_pki_secret_backend_root_cert.root.certificate }
output "chain" { value = "${vault_pki_secret_backend_cert.www.certificate}\n${vault_pki_secret_backend_cert.www.ca_chain}" }
