# Connections to PostgreSQL and MariaDB, with roles. tests/e2e/databases/clients.rs applies it.
terraform {
  required_providers { vault = { source = "registry.terraform.io/hashicorp/vault" } }
}
variable "postgresql" {}
variable "mariadb" {}
variable "n" { default = 1 }

resource "vault_mount" "database" {
  path = "database"
  type = "database"
}
resource "vault_password_policy" "letters" {
  name   = "letters"
  policy = "length = 24\nrule \"charset\" { charset = \"abcdef\" }"
}
resource "vault_database_secret_backend_connection" "shop" {
  backend         = vault_mount.database.path
  name            = "shop"
  allowed_roles   = ["app", "reports", "batch"]
  password_policy = vault_password_policy.letters.name
  postgresql {
    connection_url          = "postgresql://{{username}}:{{password}}@${var.postgresql}/postgres"
    username                = "postgres"
    password                = "postgres"
    max_open_connections    = 3 * var.n
    max_connection_lifetime = 300
    password_authentication = "scram-sha-256"
    username_template       = "tf-{{.RoleName}}-{{random 16}}"
  }
}
resource "vault_database_secret_backend_role" "app" {
  backend             = vault_mount.database.path
  name                = "app"
  db_name             = vault_database_secret_backend_connection.shop.name
  creation_statements = ["CREATE ROLE \"{{name}}\" LOGIN PASSWORD '{{password}}' VALID UNTIL '{{expiration}}';"]
  default_ttl         = 600 * var.n
}
resource "vault_database_secret_backend_static_role" "reports" {
  backend         = vault_mount.database.path
  name            = "reports"
  db_name         = vault_database_secret_backend_connection.shop.name
  username        = "reports"
  rotation_period = 3600 * var.n
}
resource "vault_database_secret_backend_static_role" "batch" {
  backend           = vault_mount.database.path
  name              = "batch"
  db_name           = vault_database_secret_backend_connection.shop.name
  username          = "batch"
  rotation_schedule = "0 ${var.n} * * SUN"
  rotation_window   = 7200
}

# This resource has a mount and its connections in one.
resource "vault_database_secrets_mount" "blog" {
  path = "blog"
  mysql {
    name           = "blog"
    connection_url = "{{username}}:{{password}}@tcp(${var.mariadb})/"
    username       = "root"
    password       = "root"
    allowed_roles  = ["app", "app-${var.n}"]
  }
}
resource "vault_database_secret_backend_role" "blog" {
  backend             = vault_database_secrets_mount.blog.path
  name                = "app"
  db_name             = vault_database_secrets_mount.blog.mysql[0].name
  creation_statements = ["CREATE USER '{{name}}'@'%' IDENTIFIED BY '{{password}}';"]
}
