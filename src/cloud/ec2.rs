//! Lists instances with `DescribeInstances` of Amazon EC2 (API version 2016-11-15).

use std::{net::IpAddr, sync::OnceLock};

use serde::Deserialize;

use super::{
    Request,
    aws::{SignError, Signer},
    printable, variable,
};
use crate::{
    client::HttpResponse,
    config::{AddressType, InstanceQuery},
};

#[derive(Default, Deserialize)]
struct Set<T> {
    #[serde(default = "Vec::new")]
    item: Vec<T>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Page {
    reservation_set: Set<Reservation>,
    #[serde(default)]
    next_token: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Reservation {
    instances_set: Set<Instance>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Instance {
    private_ip_address: String,
    ip_address: String,
    network_interface_set: Set<Interface>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Interface {
    ipv6_addresses_set: Set<Ipv6>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Ipv6 {
    ipv6_address: String,
}

impl Page {
    fn addresses(&self, kind: AddressType) -> impl Iterator<Item = IpAddr> {
        let instances =
            self.reservation_set.item.iter().flat_map(|reservation| &reservation.instances_set.item);
        let texts = instances.flat_map(move |instance| match kind {
            AddressType::PrivateV4 => vec![&instance.private_ip_address],
            AddressType::PublicV4 => vec![&instance.ip_address],
            AddressType::PublicV6 => {
                let interfaces = instance.network_interface_set.item.iter();
                interfaces.flat_map(|it| &it.ipv6_addresses_set.item).map(|it| &it.ipv6_address).collect()
            }
        });
        texts.filter_map(|text| text.parse().ok())
    }
}

/// Lists the addresses of running instances. `signer` keeps region and credentials between calls.
pub(super) async fn instance_addresses(
    query: &InstanceQuery,
    signer: &OnceLock<Signer>,
) -> Result<Vec<IpAddr>, String> {
    let signer = match signer.get() {
        Some(signer) => signer,
        None => {
            let region = region(query).await?;
            signer.get_or_init(|| Signer::new(region, query.credentials.clone()))
        }
    };
    let (mut addresses, mut next) = (Vec::new(), String::new());
    loop {
        let page = page(query, signer, &next).await?;
        addresses.extend(page.addresses(query.address_type));
        next = page.next_token;
        if next.is_empty() {
            return Ok(addresses);
        }
    }
}

async fn page(query: &InstanceQuery, signer: &Signer, next: &str) -> Result<Page, String> {
    let filter = format!("tag:{}", query.tag_key);
    let mut form = vec![
        ("Action", "DescribeInstances"),
        ("Version", "2016-11-15"),
        ("Filter.1.Name", &filter),
        ("Filter.1.Value.1", &query.tag_value),
        ("Filter.2.Name", "instance-state-name"),
        ("Filter.2.Value.1", "running"),
    ];
    form.extend((!next.is_empty()).then_some(("NextToken", next)));
    let mut request = Request::new("POST", url(query, &signer.region)).form(&form);
    let body = request.body.clone().unwrap_or_default();
    let signed = signer.sign_post("ec2", &request.url, &request.headers, body).await;
    request.headers = signed.map_err(|error| match error {
        SignError::Invalid(why) => why,
        SignError::NoCredentials(why) => {
            format!("{why}; give this machine an IAM role, or set access_key_id and secret_access_key")
        }
    })?;
    let response = request.send().await?;
    let page = quick_xml::de::from_str::<Page>(&String::from_utf8_lossy(&response.body));
    page.ok().filter(|_| response.status.is_success()).ok_or_else(|| fault(&response))
}

fn url(query: &InstanceQuery, region: &str) -> String {
    let of_variables = || variable("AWS_ENDPOINT_URL_EC2").or_else(|| variable("AWS_ENDPOINT_URL"));
    match query.endpoint.clone().or_else(of_variables) {
        Some(endpoint) => format!("{}/", endpoint.trim_end_matches('/')),
        None if region.starts_with("cn-") => format!("https://ec2.{region}.amazonaws.com.cn/"),
        None => format!("https://ec2.{region}.amazonaws.com/"),
    }
}

/// Has only the code of the error. Its message names the account, and clients without a token see this.
fn fault(response: &HttpResponse) -> String {
    let body = String::from_utf8_lossy(&response.body);
    let code = body.split_once("<Code>").and_then(|(_, rest)| rest.split('<').next()).unwrap_or_default();
    let remedy = match response.status.as_u16() {
        401 | 403 => "check the credentials, and allow ec2:DescribeInstances to them",
        _ => "check region, endpoint and the status of the service",
    };
    format!("EC2 answers \"{}\": {remedy}", printable(&format!("{} {code}", response.status)))
}

/// Returns the configured region, or else that of this instance (IMDSv2).
async fn region(query: &InstanceQuery) -> Result<String, String> {
    let of_variables = || variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION"));
    if let Some(region) = query.region.clone().or_else(of_variables) {
        return Ok(region);
    }
    let request =
        |method, path: &str| Request::local(method, format!("http://169.254.169.254/latest/{path}"));
    let token =
        metadata(request("PUT", "api/token").header("x-aws-ec2-metadata-token-ttl-seconds", "60")?).await?;
    metadata(request("GET", "meta-data/placement/region").header("x-aws-ec2-metadata-token", &token)?).await
}

async fn metadata(request: Request) -> Result<String, String> {
    match request.send().await {
        Ok(response) if response.status.is_success() => {
            Ok(String::from_utf8_lossy(&response.body).into_owned())
        }
        _ => {
            Err("the metadata service of EC2 does not name the region of this machine; set region".to_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_type_of_address_is_read() {
        let xml = "<R><reservationSet><item><instancesSet><item><privateIpAddress>10.0.0.1</privateIpAddress>\
            <ipAddress>192.0.2.1</ipAddress><networkInterfaceSet><item><ipv6AddressesSet><item>\
            <ipv6Address>2001:db8::1</ipv6Address></item></ipv6AddressesSet></item></networkInterfaceSet></item>\
            <item><ipAddress/></item></instancesSet></item></reservationSet></R>";
        let page: Page = quick_xml::de::from_str(xml).expect("valid");
        let of = |kind| page.addresses(kind).map(|address| address.to_string()).collect::<Vec<_>>();
        assert_eq!(of(AddressType::PrivateV4), ["10.0.0.1"]);
        assert_eq!(of(AddressType::PublicV4), ["192.0.2.1"]);
        assert_eq!(of(AddressType::PublicV6), ["2001:db8::1"]);
        assert!(quick_xml::de::from_str::<Page>("<html/>").is_err(), "another document is not an empty list");
    }
}
