//! Where traces go and how the process is named in them, from `--traces` and the variables of OpenTelemetry. Pure.

use std::collections::BTreeMap;

use tonic::codegen::http::{HeaderName, HeaderValue};

const PATH: &str = "/v1/traces";

/// The settings of the exporter. Not `Debug`, because headers contain credentials.
pub struct TraceSettings {
    /// The complete URL for spans.
    pub(super) url: String,
    pub(super) headers: Vec<(String, String)>,
    /// The attributes of the process.
    pub(super) attributes: BTreeMap<String, String>,
}

/// The variables, and why some of them were ignored.
struct Variables<'a> {
    variable: &'a dyn Fn(&str) -> Option<String>,
    ignored: Vec<String>,
}

impl TraceSettings {
    /// Reads the settings; `None` if traces are off. `collector` has precedence over the variables. Also returns a message
    /// for each variable that is ignored.
    pub fn read(
        collector: Option<&str>,
        variable: &dyn Fn(&str) -> Option<String>,
    ) -> (Option<TraceSettings>, Vec<String>) {
        let mut variables = Variables { variable, ignored: Vec::new() };
        let given =
            collector.map(|url| format!("{}{PATH}", url.trim_end_matches('/').trim_end_matches(PATH)));
        let settings = given.or_else(|| variables.url()).map(|url| TraceSettings {
            url,
            headers: variables.headers(),
            attributes: variables.attributes(),
        });
        (settings, variables.ignored)
    }
}

impl Variables<'_> {
    /// An empty variable counts as not set.
    fn get(&self, name: &str) -> Option<String> {
        (self.variable)(name).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
    }

    /// The name of the variable for traces if it is set, otherwise that for all signals.
    fn name_of(&self, setting: &str) -> String {
        let own = format!("OTEL_EXPORTER_OTLP_TRACES_{setting}");
        if self.get(&own).is_some() { own } else { format!("OTEL_EXPORTER_OTLP_{setting}") }
    }

    fn url(&mut self) -> Option<String> {
        let is_disabled = self.get("OTEL_SDK_DISABLED").is_some_and(|it| it.eq_ignore_ascii_case("true"));
        let has_otlp = |names: String| names.split(',').any(|name| name.trim().eq_ignore_ascii_case("otlp"));
        if is_disabled || !self.get("OTEL_TRACES_EXPORTER").is_none_or(has_otlp) {
            return None;
        }
        let url = self.get("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT").or_else(|| {
            Some(format!("{}{PATH}", self.get("OTEL_EXPORTER_OTLP_ENDPOINT")?.trim_end_matches('/')))
        })?;
        let protocol = self.name_of("PROTOCOL");
        if self.get(&protocol).is_some_and(|it| it.eq_ignore_ascii_case("grpc")) {
            self.ignored
                .push(format!("{protocol} is grpc, but traces need HTTP; name a collector with --traces"));
            return None;
        }
        Some(url)
    }

    fn headers(&mut self) -> Vec<(String, String)> {
        let is_header = |(name, value): &(String, String)| {
            HeaderName::try_from(name).is_ok() && HeaderValue::try_from(value).is_ok()
        };
        self.pairs(&self.name_of("HEADERS"), is_header)
    }

    fn attributes(&mut self) -> BTreeMap<String, String> {
        let mut attributes = BTreeMap::from([("service.name".to_owned(), "quorate".to_owned())]);
        attributes.extend(self.pairs("OTEL_RESOURCE_ATTRIBUTES", |(key, _)| !key.is_empty()));
        attributes.extend(self.get("OTEL_SERVICE_NAME").map(|name| ("service.name".to_owned(), name)));
        attributes
    }

    /// Reads `a=1,b=2`. If one pair is invalid, all are ignored.
    fn pairs(&mut self, name: &str, is_valid: impl Fn(&(String, String)) -> bool) -> Vec<(String, String)> {
        let text = self.get(name).unwrap_or_default();
        let pairs = text.split(',').filter(|pair| !pair.trim().is_empty()).map(|pair| {
            let (key, value) = pair.split_once('=')?;
            Some((unescaped(key.trim())?, unescaped(value.trim())?)).filter(&is_valid)
        });
        pairs.collect::<Option<_>>().unwrap_or_else(|| {
            self.ignored.push(format!("{name} must have the form a=1,b=2, with escapes such as %2C"));
            Vec::new()
        })
    }
}

/// Replaces escapes such as `%20`.
fn unescaped(text: &str) -> Option<String> {
    let mut parts = text.split('%');
    let mut bytes = Vec::from(parts.next()?);
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend(rest.bytes());
    }
    String::from_utf8(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE: (&str, &str) = ("EXPORTER_OTLP_ENDPOINT", "http://base/a/");

    /// The variables are given without `OTEL_`.
    fn read(collector: Option<&str>, variables: &[(&str, &str)]) -> (Option<TraceSettings>, Vec<String>) {
        let variable = |name: &str| variables.iter().find(|it| it.0 == &name[5..]).map(|it| it.1.to_owned());
        TraceSettings::read(collector, &variable)
    }

    #[test]
    fn the_flag_has_precedence_over_the_variable_for_traces_and_that_for_all_signals() {
        let url = |collector, variables: &[(&str, &str)]| read(collector, variables).0.map(|it| it.url);
        let own = |url| ("EXPORTER_OTLP_TRACES_ENDPOINT", url);
        assert_eq!(url(None, &[]), None);
        assert_eq!(url(None, &[BASE, own("")]).unwrap(), "http://base/a/v1/traces");
        assert_eq!(url(None, &[BASE, own("http://own/b")]).unwrap(), "http://own/b");
        assert_eq!(url(Some("http://flag"), &[own("http://own/b")]).unwrap(), "http://flag/v1/traces");
        for off in [("SDK_DISABLED", "TRUE"), ("TRACES_EXPORTER", "none"), ("EXPORTER_OTLP_PROTOCOL", "grpc")]
        {
            assert_eq!(url(None, &[BASE, off]), None, "{off:?}");
        }
    }

    #[test]
    fn headers_and_attributes_are_lists_with_escapes() {
        let headers = ("EXPORTER_OTLP_HEADERS", "authorization=Basic%20YQ==, tenant = a,");
        let attributes = ("RESOURCE_ATTRIBUTES", "service.name=a,zone=b%2Cc");
        let settings = read(None, &[BASE, headers, attributes, ("SERVICE_NAME", "d")]).0.unwrap();
        assert_eq!(
            format!("{:?}", settings.headers),
            r#"[("authorization", "Basic YQ=="), ("tenant", "a")]"#
        );
        assert_eq!(format!("{:?}", settings.attributes), r#"{"service.name": "d", "zone": "b,c"}"#);
        for invalid in ["secret", "a=secret%0A", "a b=secret", "a=secret%"] {
            let (settings, ignored) = read(None, &[BASE, headers, ("EXPORTER_OTLP_TRACES_HEADERS", invalid)]);
            assert!(settings.unwrap().headers.is_empty(), "{invalid}");
            assert!(
                ignored[0].starts_with("OTEL_EXPORTER_OTLP_TRACES_HEADERS ")
                    && !ignored[0].contains("secret")
            );
        }
    }
}
