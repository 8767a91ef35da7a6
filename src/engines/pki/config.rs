//! `config/urls` and `config/cluster`: the URLs that certificates contain.

use x509_cert::der::oid::db::rfc5280;

use super::x509::{Extension, extension};
use crate::{
    framework::{Access, EngineRequest, EngineRoute, MountView, reads, route, writes},
    logical::{
        ApiError, HandlerResult,
        Operation::{Read, Update},
        ResponseBody,
        fields::NoFields,
        record::record,
        settings::settings,
    },
};

const URLS: &[&str] = &["config", "urls"];
const CLUSTER: &[&str] = &["config", "cluster"];

settings! {
    /// The URLs of a mount or of one issuer.
    #[derive(Clone)]
    pub struct Urls from UrlsFields {
        /// URLs of the issuer's certificate.
        issuing_certificates: Vec<String>,
        /// URLs of the CRL.
        crl_distribution_points: Vec<String>,
        /// URLs of the delta CRL.
        delta_crl_distribution_points: Vec<String>,
        /// URLs of OCSP responders.
        ocsp_servers: Vec<String>,
        /// Whether the URLs can contain {{issuer_id}}, {{cluster_path}} and {{cluster_aia_path}}.
        enable_templating: bool,
    }
}
record!(Urls);

settings! {
    /// The addresses under which clients reach the mount.
    pub struct Cluster from ClusterFields {
        /// URL of this mount, with /v1/ and its path. It is used by ACME and for {{cluster_path}}.
        path: String,
        /// URL for {{cluster_aia_path}}, which usually has no TLS.
        aia_path: String,
    }
}
record!(Cluster);

pub fn routes() -> Vec<EngineRoute> {
    vec![
        route("config/urls", &[Read], Access::Token, reads(read_urls)),
        route("config/urls", &[Update], Access::Token, writes(write_urls)),
        route("config/cluster", &[Read], Access::Token, reads(read_cluster)),
        route("config/cluster", &[Update], Access::Token, writes(write_cluster)),
    ]
}

impl Cluster {
    /// Reads the settings, or returns the defaults.
    pub fn load(view: &mut MountView) -> Result<Self, ApiError> {
        Ok(view.get(CLUSTER)?.unwrap_or_default())
    }
}

impl Urls {
    /// Reads the URLs of the mount.
    pub fn load(view: &mut MountView) -> Result<Self, ApiError> {
        Ok(view.get(URLS)?.unwrap_or_default())
    }

    fn lists(&self) -> [(&'static str, &[String]); 4] {
        [
            ("issuing_certificates", &self.issuing_certificates),
            ("crl_distribution_points", &self.crl_distribution_points),
            ("delta_crl_distribution_points", &self.delta_crl_distribution_points),
            ("ocsp_servers", &self.ocsp_servers),
        ]
    }

    /// Whether there is no URL.
    pub fn is_empty(&self) -> bool {
        self.lists().iter().all(|(_, urls)| urls.is_empty())
    }

    /// Checks the URLs, unless they are templates.
    pub fn check(&self) -> Result<(), ApiError> {
        for (name, urls) in self.lists() {
            if let Some(url) = urls.iter().find(|url| !self.enable_templating && !is_url(url)) {
                return Err(invalid!(
                    "invalid URL found in Authority Information Access (AIA) parameter {name}: {url}"
                ));
            }
        }
        Ok(())
    }

    /// Returns the extensions for the certificates of an issuer.
    pub fn extensions(&self, issuer_id: &str, view: &mut MountView) -> Result<Vec<Extension>, ApiError> {
        let cluster = self.enable_templating.then(|| Cluster::load(view)).transpose()?;
        let [issuers, crls, deltas, ocsp] = self.lists().map(|(name, urls)| match &cluster {
            Some(cluster) => urls.iter().map(|url| fill(name, url, issuer_id, cluster)).collect(),
            None => Ok::<Vec<String>, ApiError>(urls.to_vec()),
        });
        let extensions = [
            extension::authority_access(&ocsp?, &issuers?),
            extension::distribution_points(rfc5280::ID_CE_CRL_DISTRIBUTION_POINTS, &crls?),
            extension::distribution_points(rfc5280::ID_CE_FRESHEST_CRL, &deltas?),
        ];
        Ok(extensions.into_iter().flatten().collect())
    }

    /// Returns a warning if the templates cannot be filled.
    pub fn warnings(&self, view: &mut MountView) -> Result<Vec<String>, ApiError> {
        match self.extensions("id", view) {
            Err(ApiError::Invalid(why)) => Ok(vec![format!(
                "issuance may fail: {why}\n\nConsider setting the cluster-local address if it is not already set."
            )]),
            result => result.map(|_| Vec::new()),
        }
    }
}

fn fill(name: &str, template: &str, issuer_id: &str, cluster: &Cluster) -> Result<String, ApiError> {
    let mut url = template.replace("{{issuer_id}}", issuer_id);
    for (field, value) in [("path", &cluster.path), ("aia_path", &cluster.aia_path)] {
        let variable = format!("{{{{cluster_{field}}}}}");
        ensure!(
            !value.is_empty() || !url.contains(&variable),
            "unable to template AIA URLs as we lack local cluster address information ({field})"
        );
        url = url.replace(&variable, value);
    }
    ensure!(is_url(&url), "error validating templated {name}; invalid URI: {url}");
    Ok(url)
}

/// Whether a text is an absolute URL that a certificate can contain.
fn is_url(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_graphic()) && !text.contains("{{") && url::Url::parse(text).is_ok()
}

fn read_urls(_: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    Ok(ResponseBody::data(Urls::load(view)?.to_json()))
}

fn write_urls(_: &EngineRequest<'_>, mut fields: UrlsFields, view: &mut MountView) -> HandlerResult {
    let mut urls = Urls::load(view)?;
    urls.merge(&mut fields);
    urls.check()?;
    view.put(URLS, &urls)?;
    Ok(ResponseBody::data(urls.to_json()).with_warnings(urls.warnings(view)?))
}

fn read_cluster(_: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    Ok(ResponseBody::data(Cluster::load(view)?.to_json()))
}

fn write_cluster(_: &EngineRequest<'_>, mut fields: ClusterFields, view: &mut MountView) -> HandlerResult {
    let mut cluster = Cluster::load(view)?;
    cluster.merge(&mut fields);
    for (name, url) in [("path", &cluster.path), ("aia_path", &cluster.aia_path)] {
        if !url.is_empty() && !is_url(url) {
            return Err(super::refusal(format!("invalid, non-URL {name} given to cluster: {url}")));
        }
    }
    view.put(CLUSTER, &cluster)?;
    Ok(ResponseBody::data(cluster.to_json()))
}
