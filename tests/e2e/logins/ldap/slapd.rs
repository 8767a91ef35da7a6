//! OpenLDAP's server with a few users and groups.

use std::{
    fs,
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use keystead_chaos::{Cluster, Process, ports, skip, wait};
use serde_json::{Value, json};

const PEOPLE: &str = "ou=people,dc=example,dc=org";

/// The RDN of each user, its `uid`, and further attributes. The password is `pw-` and the `uid`.
const USERS: &[(&str, &str, &str)] = &[
    ("uid=ana", "ana", "mail: ana@example.org\nemployeeType: staff\nseeAlso: cn=R\\2C D,dc=example,dc=org"),
    ("uid=bob", "bob", "userPrincipalName: bob@corp.example\nsAMAccountName: robert"),
    ("uid=a*", "a*", "employeeType: guest"),
    ("uid=eve (x) \\5C", "eve (x) \\", "employeeType: guest"),
    ("cn=twin1", "twin", "employeeType: staff"),
    ("cn=twin2", "twin", "employeeType: staff"),
];

const GROUPS: &str = r"dn: cn=Dev,ou=groups,dc=example,dc=org
objectClass: groupOfNames
member: uid=ana,ou=people,dc=example,dc=org
member: uid=bob,ou=people,dc=example,dc=org

dn: cn=ops,ou=groups,dc=example,dc=org
objectClass: posixGroup
gidNumber: 1
memberUid: ana

dn: cn=guests,ou=groups,dc=example,dc=org
objectClass: groupOfNames
member: uid=eve (x) \5C,ou=people,dc=example,dc=org
";

/// Two attributes of Active Directory.
const SCHEMA: &str = "\
attributetype ( 1.2.840.113556.1.4.656 NAME 'userPrincipalName' SUP name )
attributetype ( 1.2.840.113556.1.4.221 NAME 'sAMAccountName' SUP name )";

/// A running server.
pub struct Slapd {
    /// The folder into which its package was unpacked, or `/`.
    root: PathBuf,
    folder: PathBuf,
    pub plain: SocketAddr,
    pub tls: SocketAddr,
    process: Option<Process>,
}

impl Slapd {
    /// Starts a server with a certificate of the cluster's CA, and further `settings`.
    ///
    /// Skips the test if slapd is not installed.
    pub async fn start(cluster: &Cluster, settings: &str) -> Option<Self> {
        let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
        let cache = cache.unwrap_or_else(|| Path::new(&std::env::var_os("HOME").unwrap()).join(".cache"));
        let roots = [cache.join("keystead-tests/slapd"), PathBuf::from("/")];
        let Some(root) = roots.into_iter().find(|root| root.join("usr/sbin/slapd").exists()) else {
            skip("slapd is not installed (tests/run --all)");
            return None;
        };
        let (plain, tls) = (ports::free().unwrap(), ports::free().unwrap());
        let folder = cluster.directory().join(format!("slapd-{}", plain.port()));
        fs::create_dir_all(folder.join("data")).unwrap();
        let schemas = ["core", "cosine", "inetorgperson", "nis"]
            .map(|name| format!("include {}/etc/ldap/schema/{name}.schema\n", root.display()))
            .concat();
        let (modules, data) = (root.join("usr/lib/ldap"), folder.join("data"));
        // Like Active Directory, the server takes a bind without a password as anonymous.
        let config = format!(
            "{schemas}{SCHEMA}\nmodulepath {modules:?}\nmoduleload back_mdb\nallow bind_anon_dn\n{settings}\n\
             database mdb\nsuffix dc=example,dc=org\ndirectory {data:?}\ndbnosync\n\
             access to attrs=userPassword by self write by anonymous auth\naccess to * by * read\n"
        );
        fs::write(folder.join("slapd.conf"), config).unwrap();

        let mut entries = "dn: dc=example,dc=org\nobjectClass: domain\n\n".to_owned();
        for unit in ["people", "groups"] {
            entries += &format!("dn: ou={unit},dc=example,dc=org\nobjectClass: organizationalUnit\n\n");
        }
        entries +=
            "dn: cn=keystead,dc=example,dc=org\nobjectClass: person\nsn: k\nuserPassword: search-secret\n\n";
        for (rdn, uid, more) in USERS {
            entries += &format!(
                "dn: {rdn},{PEOPLE}\nobjectClass: inetOrgPerson\nobjectClass: extensibleObject\n\
                 cn: Person {uid}\nsn: s\nuid: {uid}\nuserPassword: pw-{uid}\n{more}\n\n"
            );
        }
        let mut slapd = Self { root, folder, plain, tls, process: None };
        slapd.run_tool("add", &(entries + GROUPS)).await;
        Some(slapd)
    }

    /// The settings for TLS.
    pub fn tls_settings(cluster: &Cluster) -> String {
        let (files, ca) = (cluster.pki().issue("slapd").unwrap(), cluster.pki().ca_file());
        format!(
            "TLSCACertificateFile {ca:?}\nTLSCertificateFile {:?}\nTLSCertificateKeyFile {:?}\n",
            files.cert, files.key
        )
    }

    /// A configuration of the auth method for this server.
    pub fn config(&self) -> Value {
        json!({
            "url": format!("ldap://{}", self.plain), "userdn": PEOPLE, "userattr": "uid",
            "groupdn": "ou=groups,dc=example,dc=org",
            "binddn": "cn=keystead,dc=example,dc=org", "bindpass": "search-secret",
        })
    }

    /// Applies changes in LDIF, with a restart.
    pub async fn modify(&mut self, changes: &str) {
        self.run_tool("modify", changes).await;
    }

    pub fn stop(&mut self) {
        if let Some(process) = self.process.take() {
            process.kill();
        }
    }

    async fn run_tool(&mut self, tool: &str, ldif: &str) {
        self.stop();
        fs::write(self.folder.join("input.ldif"), ldif).unwrap();
        let output =
            self.command().args(["-T", tool, "-f", "slapd.conf", "-l", "input.ldif"]).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let mut command = self.command();
        command.args([
            "-d0",
            "-f",
            "slapd.conf",
            "-h",
            &format!("ldap://{} ldaps://{}", self.plain, self.tls),
        ]);
        let process = Process::start("slapd", command, &self.folder.join("log")).unwrap();
        let is_up = || TcpStream::connect(self.plain).map(drop).map_err(|_| process.log());
        wait::until_now("slapd listens", Duration::from_secs(30), is_up).await.unwrap();
        self.process = Some(process);
    }

    fn command(&self) -> Command {
        let mut command = Command::new(self.root.join("usr/sbin/slapd"));
        let libraries = self.root.join(format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH));
        command.current_dir(&self.folder).env("LD_LIBRARY_PATH", libraries);
        command
    }
}
