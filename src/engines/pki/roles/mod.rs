//! `roles/<name>`: what clients can request, and what their certificates contain.

mod names;
mod policies;

use std::sync::Arc;

use serde_json::{Map, Value};

pub use self::names::{host_name, parse_other_name};
use super::{
    ca::Issuer,
    issuing::{key_bits, parse_not_after, rsa_hash},
    x509::{Extension, PublicKey, der, extension},
};
use crate::{
    framework::{
        Access, EngineRequest, EngineRoute, MountView, NamedRecord, Omitted, Templates, reads, route, writes,
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{Delete, List, Patch, Read, Update},
        ResponseBody,
        fields::Ttl,
        record::{Added, record},
        settings::settings,
    },
    state::Cacheable,
};

const FOLDER: &str = "role";

settings! {
    /// The limits and the fixed content of certificates.
    #[derive(Clone)]
    pub struct Role from RoleFields {
        /// Domains for allow_bare_domains, allow_subdomains and allow_glob_domains.
        allowed_domains: Vec<String>,
        /// Allows the names in allowed_domains themselves.
        allow_bare_domains: bool,
        /// Allows all names below allowed_domains.
        allow_subdomains: bool,
        /// Lets * in allowed_domains match any text, also with dots.
        allow_glob_domains: bool,
        /// Allows names with a wildcard. The default is true.
        allow_wildcard_certificates: bool = true,
        /// Allows localhost and localdomain. The default is true.
        allow_localhost: bool = true,
        /// Allows IP addresses. The default is true.
        allow_ip_sans: bool = true,
        /// Allows every host name and mail address.
        allow_any_name: bool,
        /// Default lifetime of a certificate. With 0, it is that of the mount.
        ttl: Ttl,
        /// Maximum lifetime of a certificate. With 0, it is that of the mount.
        max_ttl: Ttl,
        /// Type of the keys: rsa (the default), ec, ed25519 or any.
        key_type: String = "rsa".to_owned(),
        /// Size of a generated key, and minimum size of a client's key. With 0, it is 2048 or 256.
        key_bits: u32,
        /// Name or id of the issuer. The default is the default issuer.
        issuer_ref: String,
        /// Lets allowed_domains contain identity templates.
        allowed_domains_template: bool,
        /// Demands that names are valid host names. The default is true.
        enforce_hostnames: bool = true,
        /// Allowed URIs, in which * matches any text.
        allowed_uri_sans: Vec<String>,
        /// Lets allowed_uri_sans contain identity templates.
        allowed_uri_sans_template: bool,
        /// Allowed other names, as OID;UTF8:VALUE with * for any text. A single * allows all.
        allowed_other_sans: Vec<String>,
        /// Allowed values of serialNumber in the subject, in which * matches any text.
        allowed_serial_numbers: Vec<String>,
        /// Source of that serialNumber: json, or json-csr (the default), which also reads the CSR.
        serial_number_source: String = "json-csr".to_owned(),
        /// Allowed values of UID in the subject, in which * matches any text.
        allowed_user_ids: Vec<String>,
        /// Demands a common name. The default is true.
        require_cn: bool = true,
        /// What a common name can be: email and hostname (the default). With disabled, it is not checked.
        cn_validations: Vec<String>,
        /// Takes the common name from the CSR. The default is true.
        use_csr_common_name: bool = true,
        /// Takes the alternative names from the CSR. The default is true.
        use_csr_sans: bool = true,
        /// Marks certificates for TLS servers. The default is true.
        server_flag: bool = true,
        /// Marks certificates for TLS clients. The default is true.
        client_flag: bool = true,
        /// Marks certificates for signing code.
        code_signing_flag: bool,
        /// Marks certificates for protecting mail.
        email_protection_flag: bool,
        /// Key usages. The default is DigitalSignature, KeyAgreement and KeyEncipherment. A certificate
        /// gets those that its type of key allows.
        key_usage: Vec<String> = ["DigitalSignature", "KeyAgreement", "KeyEncipherment"].map(String::from).into(),
        /// Further extended key usages, such as TimeStamping.
        ext_key_usage: Vec<String>,
        /// Further extended key usages, as OIDs.
        ext_key_usage_oids: Vec<String>,
        /// OIDs of certificate policies, or a JSON list of objects with oid, cps and notice.
        policy_identifiers: Vec<String>,
        /// Adds the extension that says CA:FALSE.
        basic_constraints_valid_for_non_ca: bool,
        /// C in the subject.
        country: Vec<String>,
        /// ST in the subject.
        province: Vec<String>,
        /// L in the subject.
        locality: Vec<String>,
        /// Street address in the subject.
        street_address: Vec<String>,
        /// Postal code in the subject.
        postal_code: Vec<String>,
        /// O in the subject.
        organization: Vec<String>,
        /// OU in the subject.
        ou: Vec<String>,
        /// Size of the hash for an RSA issuer: 256 (the default), 384 or 512.
        signature_bits: u32,
        /// Lets an RSA issuer sign with PSS.
        use_pss: bool,
        /// Time by which certificates are backdated. The default is 30 seconds.
        not_before_duration: Ttl = Ttl(30),
        /// Fixed end of all certificates, like 2030-12-31T23:59:59Z.
        not_after: String,
        /// Does not store certificates. Every node can then issue them.
        no_store: bool,
        /// Gives each certificate a lease, which revokes it.
        generate_lease: bool,
        /// Has no effect.
        sent allow_token_displayname: bool => |_| Some(false),
        /// Ranges of the allowed IP addresses, such as 10.0.0.0/8. By default, all are allowed.
        allowed_ip_sans_cidr: Added<Vec<String>> => |role| Some(&role.allowed_ip_sans_cidr).filter(|ranges| ranges.is_stored()),
        /// Not supported. A client's not_after is always limited by max_ttl.
        sent not_after_bound: String,
    }
}
record!(Role, added { allowed_ip_sans_cidr: 6 });

impl NamedRecord for Role {
    const FOLDER: &'static [&'static str] = &[FOLDER];
    const NAME_MARKS: Option<&'static str> = Some("-.");

    fn show(&self, _: &mut MountView) -> Result<Map<String, Value>, ApiError> {
        Ok(self.to_json())
    }
}

impl Cacheable for Role {
    type Stored = Self;

    fn parse(stored: Self) -> Result<Self, ApiError> {
        Ok(stored)
    }
}

pub fn routes() -> Vec<EngineRoute> {
    vec![
        route("roles", &[List], Access::Token, reads(Role::list)),
        route("roles/{name}", &[Read], Access::Token, reads(Role::read)),
        route("roles/{name}", &[Update], Access::Token, writes(write)).omitted(Omitted::Reset),
        route("roles/{name}", &[Patch], Access::Token, writes(write)),
        route("roles/{name}", &[Delete], Access::Token, writes(Role::delete)),
    ]
}

fn write(request: &EngineRequest<'_>, mut fields: RoleFields, view: &mut MountView) -> HandlerResult {
    let mut role = match request.operation() {
        Patch => Role::find(request, view)?.ok_or_else(|| invalid!("Unable to fetch role entry to patch"))?,
        _ => Role::default(),
    };
    role.merge(&mut fields);
    if let Some(policies) = request.original.data.get("policy_identifiers").and_then(policies::from_json_list)
    {
        role.policy_identifiers = policies;
    }
    for range in role.allowed_ip_sans_cidr.iter() {
        ensure!(
            range.parse::<ipnet::IpNet>().is_ok(),
            "allowed_ip_sans_cidr needs ranges such as 10.0.0.0/8, not {range:?}"
        );
    }
    ensure!(
        matches!(fields.not_after_bound.as_deref(), None | Some("" | "permit" | "ttl-limited")),
        "this not_after_bound is not supported; limit the lifetime with max_ttl"
    );
    role.complete()?;
    let mut warnings = Vec::from_iter(role.fit_to_issuer(view)?);
    if role.generate_lease {
        role.generate_lease = !role.no_store;
        warnings.push(String::from(match role.no_store {
            true => "mutually exclusive values no_store=true and generate_lease=true were both specified; \
                     no_store=true takes priority",
            false => "it is encouraged to disable generate_lease and rely on PKI's native capabilities when \
                      possible; this option can cause Vault-wide issues with large numbers of issued certificates",
        }));
    }
    if fields.allow_token_displayname.unwrap_or(false) {
        warnings.push("allow_token_displayname has no effect; use allowed_domains_template".to_owned());
    }
    role.save(request.param("name"), view)?;
    Ok(ResponseBody::data(role.to_json()).with_warnings(warnings))
}

impl Role {
    /// Returns the role of requests that have none. It allows each name and key.
    pub fn unrestricted() -> Self {
        let all = || vec!["*".to_owned()];
        Self {
            allow_any_name: true,
            enforce_hostnames: false,
            require_cn: false,
            cn_validations: vec!["disabled".to_owned()],
            allowed_uri_sans: all(),
            allowed_other_sans: all(),
            allowed_serial_numbers: all(),
            allowed_user_ids: all(),
            key_type: "any".to_owned(),
            issuer_ref: "default".to_owned(),
            server_flag: false,
            client_flag: false,
            ..Self::default()
        }
    }

    /// Replaces the issuer, unless `reference` is empty.
    pub fn with_issuer(self, reference: &str) -> Self {
        if reference.is_empty() { self } else { Self { issuer_ref: reference.to_owned(), ..self } }
    }

    /// Returns the role `{role}` of a request, with its templates filled for the client.
    pub fn for_client(request: &EngineRequest<'_>, view: &mut MountView) -> Result<Arc<Self>, ApiError> {
        let name = request.param("role");
        let role = view.cached::<Self>(&[FOLDER, name])?.ok_or_else(|| invalid!("unknown role: {name}"))?;
        if !role.allowed_domains_template && !role.allowed_uri_sans_template {
            return Ok(role);
        }
        let (mut role, templates) = (Arc::unwrap_or_clone(role), Templates::of(request, view)?);
        // A template that cannot be filled allows nothing.
        let fill =
            |list: &[String]| list.iter().filter_map(|entry| templates.fill_name(entry).ok()).collect();
        if role.allowed_domains_template {
            role.allowed_domains = fill(&role.allowed_domains);
        }
        if role.allowed_uri_sans_template {
            role.allowed_uri_sans = fill(&role.allowed_uri_sans);
        }
        Ok(Arc::new(role))
    }

    /// Returns the number of roles whose `issuer_ref` is `reference`. It reads at most 100.
    pub fn count_using(reference: &str, view: &mut MountView) -> Result<usize, ApiError> {
        let mut count = 0;
        for entry in view.some_names(&[FOLDER], 100)? {
            let role = view.without_dependency(|view| Self::load(&entry.name, view))?;
            count += usize::from(role.is_some_and(|role| role.issuer_ref == reference));
        }
        Ok(count)
    }

    /// Checks the type and the size of a client's key.
    pub fn check_key(&self, key: &PublicKey) -> Result<(), ApiError> {
        let Self { key_type, key_bits, .. } = self;
        if key_type != "any" {
            ensure!(key.kind == key_type, "role requires keys of type {key_type}");
            ensure!(
                key.bits >= *key_bits || key.kind == "ed25519",
                "role requires a minimum of a {key_bits}-bit key, but CSR's key is {} bits",
                key.bits
            );
        }
        Ok(())
    }

    /// Returns the extensions that all certificates of the role have.
    pub fn extensions(&self) -> Result<Vec<Extension>, ApiError> {
        if let Some(oid) = self.ext_key_usage_oids.iter().find(|oid| der::oid(oid).is_none()) {
            return Err(invalid!("{oid:?} could not be parsed as a valid oid for an extended key usage"));
        }
        let flags = [
            self.server_flag.then_some("ServerAuth"),
            self.client_flag.then_some("ClientAuth"),
            self.code_signing_flag.then_some("CodeSigning"),
            self.email_protection_flag.then_some("EmailProtection"),
        ];
        let usages: Vec<_> =
            self.ext_key_usage.iter().map(String::as_str).chain(flags.into_iter().flatten()).collect();
        let extensions = [
            extension::extended_key_usage(&usages, &self.ext_key_usage_oids),
            self.basic_constraints_valid_for_non_ca.then(|| extension::basic_constraints(false, None)),
            policies::extension(&self.policy_identifiers)?,
        ];
        Ok(extensions.into_iter().flatten().collect())
    }

    /// Checks the settings, and replaces empty values with their defaults.
    fn complete(&mut self) -> Result<(), ApiError> {
        if self.allowed_other_sans != ["*"] {
            for name in &self.allowed_other_sans {
                parse_other_name(name).map_err(|why| invalid!("error parsing allowed_other_sans: {why}"))?;
            }
        }
        ensure!(
            self.max_ttl.0 == 0 || self.ttl.0 <= self.max_ttl.0,
            "\"ttl\" value must be less than \"max_ttl\" value"
        );
        let (kind, bits) = (&self.key_type, self.key_bits);
        self.key_bits = key_bits(kind, bits)
            .map_err(|why| invalid!("error setting keyBits {bits} on role for keyType {kind}: {why}"))?;
        let source = self.serial_number_source.as_str();
        ensure!(matches!(source, "" | "json" | "json-csr"), "unknown serial_number_source {source}");
        if self.issuer_ref.is_empty() {
            self.issuer_ref = "default".to_owned();
        }
        parse_not_after(&self.not_after)?;
        self.extensions()?;
        self.complete_cn_validations()
    }

    /// Sets the default of `signature_bits`. Returns a warning if the issuer cannot sign for the role.
    fn fit_to_issuer(&mut self, view: &mut MountView) -> Result<Option<String>, ApiError> {
        let (name, bits) = (self.issuer_ref.as_str(), self.signature_bits);
        let kind = Issuer::find(name, view)?.map(|issuer| issuer.certificate.public_key.kind);
        if bits == 0 && matches!(kind, None | Some("rsa")) {
            self.signature_bits = 256;
        }
        Ok(Some(match kind {
            None if name == "default" => String::from(
                "Issuing Certificate was set to default, but no default issuing certificate (configurable at \
                 /config/issuers) is currently set",
            ),
            None => format!(
                "Issuing Certificate was set to {name} but no issuing certificate currently has that name"
            ),
            Some("rsa") if rsa_hash(bits).is_err() => format!(
                "The Issuing Certificate {name} for this role has a key algorithm, rsa, incompatible with the \
                 set role signature bits, {bits}"
            ),
            Some(_) => return Ok(None),
        }))
    }

    fn complete_cn_validations(&mut self) -> Result<(), ApiError> {
        let all = &mut self.cn_validations;
        if all.is_empty() {
            *all = vec!["email".to_owned(), "hostname".to_owned()];
        }
        all.iter_mut().for_each(|name| name.make_ascii_lowercase());
        for (index, name) in all.iter().enumerate() {
            let why = match name.as_str() {
                _ if all[..index].contains(name) => format!("`{name}` specified multiple times"),
                "disabled" if all.len() > 1 => {
                    "cannot specify `disabled` along with `email` or `hostname`".to_owned()
                }
                "disabled" | "email" | "hostname" => continue,
                _ => format!("unknown type: `{name}`"),
            };
            return Err(invalid!("cn_validations value incorrect: {why}"));
        }
        Ok(())
    }
}
