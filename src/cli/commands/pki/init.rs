//! `pki init`: creates a root CA, an intermediate CA and a first role.
//!
//! The command keeps no state. Each step looks at the server first, and adds only what is missing.
//! The description of a mount says that this command has created it.

use serde_json::{Value, json};

use super::{
    api::{Api, refusal, text},
    verify::Issuer,
};
use crate::cli::{
    CommaList, Document, Error, Format, Invocation, Outcome, RequestMode, commands::logical::trim_path, data,
    flags, output,
};

flags! {
    pub struct InitFlags {
        domain: CommaList => "The role issues certificates for names below this domain. This can be specified \
                              multiple times.",
        name: Option<String> => "Beginning of the common names of both CAs. The default is the first domain.",
        url: Option<String> =>
            "Address at which clients reach the cluster. Certificates name it for CRLs and OCSP. The default is \
             the address of this command.",
        mount: String = "pki" => "Path of the engine that issues certificates. The default is pki.",
        root_mount: Option<String> => "Path of the engine of the root CA. The default is -mount and \"-root\".",
        role: String = "server" => "Name of the role. The default is server.",
        key_type: Option<String> => "Type of all keys: ec (P-256, the default), or rsa (3072 bits; 2048 for the role).",
        hsm: Option<String> => "Create both CA keys inside the HSM with this name in the server's configuration.",
    }
}

/// What differs between the two engines.
struct Level {
    /// Name of the key and of the issuer.
    name: &'static str,
    description: &'static str,
    /// Lifetime of the CA.
    ttl: &'static str,
    /// Maximum lifetime of the certificates that the engine signs.
    max_lease_ttl: &'static str,
}

const ROOT: Level =
    Level { name: "root-1", description: "Root CA of pki init", ttl: "87600h", max_lease_ttl: "87600h" };
const INTERMEDIATE: Level =
    Level { name: "issuing-1", description: "Issuing CA of pki init", ttl: "43800h", max_lease_ttl: "8760h" };

/// A running `pki init`.
struct Setup<'a> {
    api: Api,
    flags: &'a InitFlags,
    mount: &'a str,
    root_mount: &'a str,
    name: &'a str,
    url: &'a str,
    /// The paths that this run has created.
    created: Vec<String>,
}

pub fn run(invocation: &mut Invocation<'_, '_>, flags: &InitFlags) -> Outcome {
    invocation.expect_args(0)?;
    if invocation.request_mode != RequestMode::Send {
        return Err(Error::new(
            "This command sends many requests, so it does not support -output-curl-string and -output-policy",
        ));
    }
    let (api, mount) = (Api::open(invocation)?, trim_path(&flags.mount));
    let root_mount = flags.root_mount.clone().unwrap_or_else(|| format!("{mount}-root"));
    let url = flags.url.clone().unwrap_or_else(|| api.0.address().to_owned());
    let mut setup = Setup {
        api,
        flags,
        mount,
        root_mount: trim_path(&root_mount),
        name: flags.name.as_ref().or(flags.domain.0.first()).map_or("", String::as_str),
        url: url.trim_end_matches('/'),
        created: Vec::new(),
    };
    setup.check_flags().map_err(Error::new)?;
    setup.check_mount(setup.root_mount, &ROOT)?;
    setup.check_mount(mount, &INTERMEDIATE)?;
    setup.check_role()?;
    setup.create().inspect_err(|_| {
        invocation
            .ui
            .warn("The setup is not complete. Solve the following error, and run the command again.");
    })?;
    setup.try_role()?;
    setup.print(invocation)
}

fn is_host_name(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..64).contains(&label.len())
            && label.trim_matches('-') == label
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    name.split('.').all(is_label)
}

impl Setup<'_> {
    fn check_flags(&self) -> Result<(), &'static str> {
        let domains = &self.flags.domain.0;
        let host = self.url.strip_prefix("https://").or(self.url.strip_prefix("http://"));
        let problem = if domains.is_empty() || !domains.iter().all(|domain| is_host_name(domain)) {
            "Set -domain to the domain of your servers, such as example.internal, without a wildcard"
        } else if host.is_none_or(|host| host.is_empty() || host.contains("/v1")) {
            "Set -url to the address of the cluster, such as https://vault.example.internal:8200"
        // A common name has at most 64 characters (RFC 5280, appendix A).
        } else if !(1..=50).contains(&self.name.chars().count()) {
            "Set -name to a name of at most 50 characters"
        } else if !["ec", "rsa"].contains(&self.key_type()) {
            "Set -key-type to ec or rsa"
        } else if self.mount.is_empty() || self.root_mount.is_empty() || self.mount == self.root_mount {
            "Set -mount and -root-mount to two different paths"
        } else if !is_host_name(&self.flags.role.replace('_', "a")) {
            "Set -role to a name of letters, digits and dashes"
        } else if self.flags.hsm.as_deref() == Some("") {
            "Set -hsm to the name of a key_hsm block in the server's configuration"
        } else {
            return Ok(());
        };
        Err(problem)
    }

    fn key_type(&self) -> &str {
        self.flags.key_type.as_deref().unwrap_or("ec")
    }

    fn role_path(&self) -> String {
        format!("{}/roles/{}", self.mount, self.flags.role)
    }

    fn exists(&self, mount: &str) -> Outcome<bool> {
        Ok(self.api.mounts()?.get(format!("{mount}/")).is_some())
    }

    fn is_empty(&self, mount: &str, folder: &str) -> Outcome<bool> {
        Ok(self.api.names(&format!("{mount}/{folder}"))?.is_empty())
    }

    /// Refuses an engine of another origin, or one that an earlier run has created with other flags.
    fn check_mount(&self, mount: &str, level: &Level) -> Outcome {
        let mounts = self.api.mounts()?;
        let Some(entry) = mounts.get(format!("{mount}/")) else { return Ok(()) };
        let refuse = |why: &str| {
            let remedy = "For a new CA, choose other paths with -mount and -root-mount";
            Err(refusal(format!("Nothing was changed: {mount}/ {why}. {remedy}")))
        };
        if entry["type"] != "pki" || entry["description"] != level.description {
            return refuse("exists, and this command has not created it");
        }
        if self.is_empty(mount, "keys")? {
            return Ok(());
        }
        if !self.exists(self.root_mount)? {
            return refuse(&format!("has a CA whose root is not at {}/", self.root_mount));
        }
        let key = self.api.read(&format!("{mount}/key/default"))?;
        let cluster = self.api.read(&format!("{mount}/config/cluster"))?;
        let url = self.flags.url.as_ref().map(|_| format!("{}/v1/{mount}", self.url));
        for (flag, wanted, found) in [
            ("-hsm", &self.flags.hsm, &key["hsm"]),
            ("-key-type", &self.flags.key_type, &key["key_type"]),
            ("-url", &url, &cluster["path"]),
        ] {
            if wanted.as_ref().is_some_and(|wanted| wanted != text(found)) {
                return refuse(&format!("was set up with another value of {flag}"));
            }
        }
        Ok(())
    }

    /// Refuses an existing role that lacks one of the domains.
    fn check_role(&self) -> Outcome {
        let path = self.role_path();
        let role = if self.exists(self.mount)? { self.api.read(&path)? } else { Value::Null };
        let Some(allowed) = role["allowed_domains"].as_array() else { return Ok(()) };
        match self.flags.domain.0.iter().find(|domain| !allowed.contains(&json!(domain))) {
            None => Ok(()),
            Some(domain) => Err(refusal(format!(
                "Nothing was changed: {path} exists, and does not allow {domain}. Name a new role with -role"
            ))),
        }
    }

    fn create(&mut self) -> Outcome {
        self.create_engine(self.root_mount, &ROOT)?;
        self.create_root()?;
        self.create_engine(self.mount, &INTERMEDIATE)?;
        self.create_intermediate()?;
        self.create_role()
    }

    /// Creates an engine with its settings and its key.
    /// The key is last, so that later runs keep the settings of an engine that has one.
    fn create_engine(&mut self, mount: &str, level: &Level) -> Outcome {
        if !self.exists(mount)? {
            let config = json!({ "max_lease_ttl": level.max_lease_ttl });
            let engine = json!({ "type": "pki", "description": level.description, "config": config });
            self.api.write(&format!("sys/mounts/{mount}"), &engine)?;
        }
        if !self.is_empty(mount, "keys")? {
            return Ok(());
        }
        let url = format!("{}/v1/{mount}", self.url);
        // With the id of the issuer, the URLs in a certificate stay right after a rotation of the CA.
        let urls = json!({
            "enable_templating": true,
            "issuing_certificates": "{{cluster_aia_path}}/issuer/{{issuer_id}}/der",
            "crl_distribution_points": "{{cluster_aia_path}}/issuer/{{issuer_id}}/crl/der",
            "ocsp_servers": "{{cluster_aia_path}}/ocsp",
        });
        let key = data::given(json!({
            "key_name": level.name, "key_type": self.key_type(), "hsm": self.flags.hsm,
            "key_bits": if self.key_type() == "rsa" { 3072 } else { 256 },
        }));
        for (path, body) in [
            ("config/cluster", json!({ "path": url, "aia_path": url })),
            ("config/urls", urls),
            (
                "config/auto-tidy",
                json!({ "enabled": true, "tidy_cert_store": true, "tidy_revoked_certs": true }),
            ),
            ("keys/generate/internal", key.into()),
        ] {
            self.api.write(&format!("{mount}/{path}"), &body)?;
        }
        self.created.push(format!("{mount}/"));
        Ok(())
    }

    /// Returns the fields of a CA's certificate.
    fn certificate(&self, level: &Level, title: &str) -> Value {
        json!({
            "common_name": format!("{} {title}", self.name), "exclude_cn_from_sans": true,
            "key_ref": level.name, "ttl": level.ttl,
        })
    }

    fn create_root(&mut self) -> Outcome {
        if self.is_empty(self.root_mount, "issuers")? {
            let mut root = self.certificate(&ROOT, "Root CA 1");
            root["issuer_name"] = ROOT.name.into();
            self.api.write(&format!("{}/root/generate/existing", self.root_mount), &root)?;
            self.created.push(format!("{}/issuer/{}", self.root_mount, ROOT.name));
        }
        Ok(())
    }

    fn create_intermediate(&mut self) -> Outcome {
        let (api, mount) = (&self.api, self.mount);
        if self.is_empty(mount, "issuers")? {
            let mut fields = self.certificate(&INTERMEDIATE, "Issuing CA 1");
            fields["csr"] =
                api.write(&format!("{mount}/intermediate/generate/existing"), &fields)?["csr"].take();
            fields["max_path_length"] = 0.into();
            let signed = api.write(&format!("{}/root/sign-intermediate", self.root_mount), &fields)?;
            let chain = format!("{}\n{}", text(&signed["certificate"]), text(&signed["issuing_ca"]));
            api.write(&format!("{mount}/intermediate/set-signed"), &json!({ "certificate": chain }))?;
            self.created.push(format!("{mount}/issuer/{}", INTERMEDIATE.name));
        }
        let issuer = format!("{mount}/issuer/default");
        if self.is_empty(mount, "roles")? && api.read(&issuer)?["issuer_name"] == "" {
            api.name_issuer(&issuer, INTERMEDIATE.name)?;
        }
        Ok(())
    }

    fn create_role(&mut self) -> Outcome {
        let path = self.role_path();
        if self.api.read(&path)? == json!({}) {
            let role = json!({
                "allowed_domains": self.flags.domain, "allow_subdomains": true, "allow_localhost": false,
                "allow_wildcard_certificates": false, "allow_ip_sans": false, "client_flag": false,
                "cn_validations": "hostname", "key_type": self.key_type(), "ttl": "720h", "max_ttl": "2160h",
            });
            self.api.write(&path, &role)?;
            self.created.push(path);
        }
        Ok(())
    }

    /// Issues a certificate, and verifies its signatures up to a root of the root's engine.
    fn try_role(&self) -> Outcome {
        let (api, mount, root_mount) = (&self.api, self.mount, self.root_mount);
        let fields = json!({ "common_name": format!("pki-init.{}", self.flags.domain.0[0]), "ttl": "1s" });
        let issued = api.write(&format!("{mount}/issue/{}", self.flags.role), &fields)?;
        let issued = Issuer::parse(&issued).map_err(refusal)?;
        if text(&api.read(&format!("{mount}/cert/crl"))?["certificate"]).is_empty() {
            return Err(refusal(format!("{mount}/ has no CRL. Check the usage of its default issuer")));
        }
        for id in api.names(&format!("{root_mount}/issuers"))? {
            if issued.chains_to(&Issuer::read(api, &format!("{root_mount}/issuer/{id}")).map_err(refusal)?) {
                return Ok(());
            }
        }
        Err(refusal(format!(
            "No CA of {root_mount}/ has signed the CA of {mount}/. Name the right root with -root-mount"
        )))
    }

    fn print(&self, invocation: &mut Invocation<'_, '_>) -> Outcome {
        let Self { api, mount, root_mount, flags, .. } = self;
        let ca = |mount: &str| Issuer::read(api, &format!("{mount}/issuer/default")).map_err(refusal);
        let (root, intermediate) = (ca(root_mount)?, ca(mount)?);
        let cluster = api.read(&format!("{mount}/config/cluster"))?;
        let program = invocation.program.command();
        let (ui, format) = invocation.printer();
        if format != Format::Table {
            let result = Document::object([
                ("created", json!(self.created)),
                ("role", json!(self.role_path())),
                ("root_certificate", json!(root.pem)),
                ("issuing_certificate", json!(intermediate.pem)),
                ("url", cluster["aia_path"].clone()),
            ]);
            return output::print(ui, format, result);
        }
        let state = if self.created.is_empty() { "was set up already" } else { "is set up" };
        let rows = output::key_value_rows([
            ("Root CA", format!("{root_mount}/: {}", root.describe())),
            ("Issuing CA", format!("{mount}/: {}", intermediate.describe())),
            ("Role", self.role_path()),
            ("CRLs and OCSP", text(&cluster["aia_path"]).to_owned()),
        ]);
        ui.output(&format!(
            "Success! The CA {state}, and has issued a test certificate.\n\n{rows}\n\n\
             Save the root certificate for your clients, and issue a certificate:\n\n    \
             {program} read -field=certificate {root_mount}/cert/ca >root.pem\n    \
             {program} write {mount}/issue/{} common_name=www.{}",
            flags.role, flags.domain.0[0]
        ));
        Ok(())
    }
}
