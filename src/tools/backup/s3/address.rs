//! Where a bucket is, according to the environment variables that AWS documents. Pure.

const DEFAULT_REGION: &str = "us-east-1";
const FIPS: &str = "AWS_USE_FIPS_ENDPOINT";
const DUAL_STACK: &str = "AWS_USE_DUALSTACK_ENDPOINT";

/// The value of a variable; `None` if it is missing or empty.
pub(super) type Variable<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Where a bucket is.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Address {
    /// Scheme and host.
    pub(super) endpoint: String,
    pub(super) host: String,
    /// The path of the bucket; without a slash at its end, and maybe empty.
    pub(super) path: String,
}

impl Address {
    /// The address at the storage that the variables name, or at AWS. The error is a message for the user.
    pub(super) fn new(bucket: &str, variable: Variable<'_>) -> Result<Address, String> {
        let Some((name, endpoint)) = configured_endpoint("AWS_ENDPOINT_URL_S3", variable) else {
            let host = aws_host(variable);
            // The certificate of AWS is not valid for names with another dot.
            return Ok(match bucket.contains('.') {
                true => Address::https(host, format!("/{bucket}")),
                false => Address::https(format!("{bucket}.{host}"), String::new()),
            });
        };
        let parts = endpoint.split_once("://").filter(|(scheme, _)| ["http", "https"].contains(scheme));
        let (scheme, rest) = parts.ok_or_else(|| format!("{name} must begin with http:// or https://"))?;
        let (host, base) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let base = base.trim_end_matches('/');
        // Some storages accept the bucket's name only in the host, and most others also in the path.
        let is_in_host = host.strip_prefix(bucket).is_some_and(|rest| rest.starts_with('.'));
        let path = if is_in_host { base.to_owned() } else { format!("{base}/{bucket}") };
        Ok(Address { endpoint: format!("{scheme}://{host}"), host: host.to_owned(), path })
    }

    fn https(host: String, path: String) -> Address {
        Address { endpoint: format!("https://{host}"), host, path }
    }
}

/// The region for which requests are signed.
pub(super) fn region(variable: Variable<'_>) -> String {
    let region = variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION"));
    region.unwrap_or_else(|| DEFAULT_REGION.to_owned())
}

/// The address of the service that exchanges a web identity for credentials (STS).
pub(super) fn token_service(variable: Variable<'_>) -> String {
    let at_aws = || format!("https://{}", aws_token_host(variable));
    configured_endpoint("AWS_ENDPOINT_URL_STS", variable).map_or_else(at_aws, |(_, endpoint)| endpoint)
}

/// The address of a service, and the variable that has it. `own` is the variable for this service only.
fn configured_endpoint(own: &'static str, variable: Variable<'_>) -> Option<(&'static str, String)> {
    if is_true(variable, "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS") {
        return None;
    }
    [own, "AWS_ENDPOINT_URL"].into_iter().find_map(|name| Some((name, variable(name)?)))
}

fn aws_host(variable: Variable<'_>) -> String {
    let region = region(variable);
    let fips = if is_true(variable, FIPS) { "-fips" } else { "" };
    let dual_stack = if is_true(variable, DUAL_STACK) { ".dualstack" } else { "" };
    let (domain, _) = domains(&region);
    format!("s3{fips}{dual_stack}.{region}.{domain}")
}

fn aws_token_host(variable: Variable<'_>) -> String {
    let region = region(variable);
    let is_dual_stack = is_true(variable, DUAL_STACK);
    // In GovCloud, the usual host already meets FIPS.
    let has_fips_host = is_dual_stack || !region.starts_with("us-gov-");
    let fips = if has_fips_host && is_true(variable, FIPS) { "-fips" } else { "" };
    let (usual, with_ipv6) = domains(&region);
    let domain = if is_dual_stack { with_ipv6 } else { usual };
    format!("sts{fips}.{region}.{domain}")
}

/// The usual domain of a region, and the one in which services other than S3 also have IPv6 addresses.
fn domains(region: &str) -> (&'static str, &'static str) {
    match region.split_once('-') {
        Some(("cn", _)) => ("amazonaws.com.cn", "api.amazonwebservices.com.cn"),
        Some(("eusc", _)) => ("amazonaws.eu", "api.amazonwebservices.eu"),
        _ => ("amazonaws.com", "api.aws"),
    }
}

fn is_true(variable: Variable<'_>, name: &str) -> bool {
    variable(name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `variables` are `NAME=VALUE`, separated by spaces, without `AWS_`.
    fn value(variables: &str, name: &str) -> Option<String> {
        let mut variables = variables.split(' ').filter_map(|variable| variable.split_once('='));
        let found = variables.find(|(known, _)| Some(*known) == name.strip_prefix("AWS_"));
        found.map(|(_, value)| value.to_owned())
    }

    fn address(bucket: &str, variables: &str) -> Result<Address, String> {
        Address::new(bucket, &|name| value(variables, name))
    }

    fn check(bucket: &str, variables: &str, expected: &str) {
        let address = address(bucket, variables).unwrap();
        assert_eq!(format!("{}{}", address.endpoint, address.path), expected, "{variables}");
        assert!(address.endpoint.ends_with(&format!("://{}", address.host)));
    }

    #[test]
    fn the_bucket_is_in_the_host_at_aws_and_where_the_address_begins_with_it() {
        check("b", "REGION=eu-west-1", "https://b.s3.eu-west-1.amazonaws.com");
        check("b.c", "REGION=eu-west-1", "https://s3.eu-west-1.amazonaws.com/b.c");
        check("b", "ENDPOINT_URL=http://127.0.0.1:9000/", "http://127.0.0.1:9000/b");
        check("b", "ENDPOINT_URL=https://storage/v1/s3", "https://storage/v1/s3/b");
        check(
            "b",
            "ENDPOINT_URL=https://b.oss-cn-beijing.aliyuncs.com",
            "https://b.oss-cn-beijing.aliyuncs.com",
        );
        check("b", "ENDPOINT_URL=https://bb.example.org", "https://bb.example.org/b");
        // A storage whose own name begins like the bucket's name.
        check("b", "ENDPOINT_URL=https://b.example.org/b/", "https://b.example.org/b");
        let error = address("b", "ENDPOINT_URL=127.0.0.1:9000").unwrap_err();
        assert_eq!(error, "AWS_ENDPOINT_URL must begin with http:// or https://");
    }

    #[test]
    fn variables_have_the_documented_precedence() {
        check("b", "", "https://b.s3.us-east-1.amazonaws.com");
        check("b", "DEFAULT_REGION=a", "https://b.s3.a.amazonaws.com");
        check("b", "DEFAULT_REGION=a REGION=c", "https://b.s3.c.amazonaws.com");
        let both = "ENDPOINT_URL=http://all ENDPOINT_URL_S3=http://s3";
        check("b", both, "http://s3/b");
        let ignored = format!("{both} IGNORE_CONFIGURED_ENDPOINT_URLS=true");
        check("b", &ignored, "https://b.s3.us-east-1.amazonaws.com");
    }

    #[test]
    fn aws_has_other_hosts_for_some_regions_and_networks() {
        check("b", "REGION=cn-north-1", "https://b.s3.cn-north-1.amazonaws.com.cn");
        check("b", "REGION=eusc-de-east-1", "https://b.s3.eusc-de-east-1.amazonaws.eu");
        let both = "REGION=us-gov-west-1 USE_FIPS_ENDPOINT=true USE_DUALSTACK_ENDPOINT=True";
        check("b", both, "https://b.s3-fips.dualstack.us-gov-west-1.amazonaws.com");
    }

    #[test]
    fn the_token_service_has_other_hosts_for_fips_and_ipv6() {
        for (region, fips, ipv6, host) in [
            ("us-east-2", false, false, "sts.us-east-2.amazonaws.com"),
            ("us-east-2", true, false, "sts-fips.us-east-2.amazonaws.com"),
            ("us-east-2", false, true, "sts.us-east-2.api.aws"),
            ("us-gov-west-1", true, false, "sts.us-gov-west-1.amazonaws.com"),
            ("us-gov-west-1", true, true, "sts-fips.us-gov-west-1.api.aws"),
            ("cn-north-1", false, true, "sts.cn-north-1.api.amazonwebservices.com.cn"),
        ] {
            let variables = format!("REGION={region} USE_FIPS_ENDPOINT={fips} USE_DUALSTACK_ENDPOINT={ipv6}");
            assert_eq!(token_service(&|name| value(&variables, name)), format!("https://{host}"));
        }
    }
}
