//! Reads OpenTelemetry's environment variables. No error repeats a value, because URLs and headers
//! contain tokens.

use std::collections::BTreeMap;
use std::path::PathBuf;

use percent_encoding::percent_decode_str;
use ureq::http::{HeaderMap, HeaderName, HeaderValue, Uri};

use crate::InvalidValue;

/// The settings of a process that traces.
pub(super) struct Settings {
    pub(super) url: Uri,
    pub(super) headers: HeaderMap,
    /// The authorities that replace the system's.
    pub(super) certificate: Option<PathBuf>,
    pub(super) resource: BTreeMap<String, String>,
    pub(super) sampling: Sampling,
}

impl Settings {
    /// Returns `None` if tracing is off.
    pub(super) fn read(
        resource: &[(&str, &str)],
        environment: impl Fn(&str) -> Option<String>,
    ) -> Result<Option<Self>, InvalidValue> {
        let variables = Variables(&environment);
        if variables.is("SDK_DISABLED", "true") || variables.is("TRACES_EXPORTER", "none") {
            return Ok(None);
        }

        // Tracing is on only if a collector is named.
        let Some(url) = variables.endpoint() else {
            return Ok(None);
        };
        let url = url
            .parse()
            .ok()
            .filter(|url: &Uri| matches!(url.scheme_str(), Some("http" | "https")));
        let url = url.ok_or(InvalidValue(
            "OTEL_EXPORTER_OTLP_ENDPOINT must be a URL such as http://localhost:4318",
        ))?;

        if variables
            .of_exporter("PROTOCOL")
            .is_some_and(|protocol| protocol != "http/protobuf")
        {
            return Err(InvalidValue(
                "OTEL_EXPORTER_OTLP_PROTOCOL must be http/protobuf; collectors serve it on port 4318",
            ));
        }
        let headers = headers(&variables.of_exporter("HEADERS").unwrap_or_default()).ok_or(
            InvalidValue("OTEL_EXPORTER_OTLP_HEADERS must be a list such as name=value,name=value"),
        )?;

        // The attributes of the environment override those of the process, and OTEL_SERVICE_NAME
        // overrides both.
        let defaults = resource
            .iter()
            .copied()
            .chain([("service.version", env!("CARGO_PKG_VERSION"))]);
        let mut resource: BTreeMap<_, _> = defaults
            .map(|(key, value)| (key.into(), value.into()))
            .collect();
        resource.extend(
            pairs(&variables.get("RESOURCE_ATTRIBUTES").unwrap_or_default()).ok_or(
                InvalidValue(
                    "OTEL_RESOURCE_ATTRIBUTES must be a list such as name=value,name=value",
                ),
            )?,
        );
        if let Some(name) = variables.get("SERVICE_NAME") {
            resource.insert("service.name".into(), name);
        }

        let sampling = Sampling::parse(
            variables.get("TRACES_SAMPLER"),
            variables.get("TRACES_SAMPLER_ARG"),
        )?;
        let certificate = variables.of_exporter("CERTIFICATE").map(PathBuf::from);
        Ok(Some(Self {
            url,
            headers,
            certificate,
            resource,
            sampling,
        }))
    }
}

/// The environment variables whose names begin with `OTEL_`.
struct Variables<'a>(&'a dyn Fn(&str) -> Option<String>);

impl Variables<'_> {
    /// An empty variable counts as unset.
    fn get(&self, name: &str) -> Option<String> {
        (self.0)(&format!("OTEL_{name}")).filter(|value| !value.is_empty())
    }

    fn is(&self, name: &str, word: &str) -> bool {
        self.get(name)
            .is_some_and(|value| value.eq_ignore_ascii_case(word))
    }

    /// Returns a setting of the exporter. The variable for traces overrides the general one.
    fn of_exporter(&self, name: &str) -> Option<String> {
        let for_traces = self.get(&format!("EXPORTER_OTLP_TRACES_{name}"));
        let general = self.get(&format!("EXPORTER_OTLP_{name}"));
        for_traces.or(general)
    }

    /// Returns the collector's URL. The endpoint for traces is complete, but the general endpoint
    /// serves all signals and lacks the path.
    fn endpoint(&self) -> Option<String> {
        if let Some(url) = self.get("EXPORTER_OTLP_TRACES_ENDPOINT") {
            return Some(url);
        }
        let base = self.get("EXPORTER_OTLP_ENDPOINT")?;
        Some(format!("{}/v1/traces", base.trim_end_matches('/')))
    }
}

/// Parses `name=value,name=value`, whose values are percent-encoded.
fn pairs(list: &str) -> Option<Vec<(String, String)>> {
    let mut pairs = Vec::new();
    for pair in list.split(',').filter(|pair| !pair.trim().is_empty()) {
        let (name, value) = pair.split_once('=')?;
        let value = percent_decode_str(value.trim())
            .decode_utf8()
            .ok()?
            .into_owned();
        pairs.push((name.trim().to_owned(), value));
    }
    Some(pairs)
}

fn headers(list: &str) -> Option<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (name, value) in pairs(list)? {
        headers
            .try_append(
                HeaderName::try_from(name).ok()?,
                HeaderValue::try_from(value).ok()?,
            )
            .ok()?;
    }
    Some(headers)
}

/// One of OpenTelemetry's standard samplers.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sampling {
    /// Whether the flag decides about an event with a `traceparent`.
    follows_parent: bool,
    /// The share of all other events that is traced.
    ratio: f64,
}

impl Sampling {
    /// The default traces only the events whose producer asks for it, because most events have no
    /// `traceparent`.
    pub(super) fn parse(
        name: Option<String>,
        argument: Option<String>,
    ) -> Result<Self, InvalidValue> {
        let name = name
            .as_deref()
            .unwrap_or("parentbased_always_off")
            .to_ascii_lowercase();
        let root = name.strip_prefix("parentbased_");

        let ratio = match root.unwrap_or(&name) {
            "always_on" => 1.0,
            "always_off" => 0.0,
            "traceidratio" => match argument.as_deref().unwrap_or("1").parse() {
                Ok(ratio @ 0.0..=1.0) => ratio,
                _ => {
                    return Err(InvalidValue(
                        "OTEL_TRACES_SAMPLER_ARG must be a number from 0 to 1",
                    ));
                }
            },
            _ => {
                return Err(InvalidValue(
                    "OTEL_TRACES_SAMPLER must be always_on, always_off or traceidratio, \
                            with or without the prefix parentbased_",
                ));
            }
        };
        Ok(Self {
            follows_parent: root.is_some(),
            ratio,
        })
    }

    /// Compares the ratio with the low 64 bits of the trace id, as the SDKs for Python and Go do.
    pub(super) fn selects(self, trace_id: [u8; 16], parent_is_sampled: Option<bool>) -> bool {
        match parent_is_sampled {
            Some(is_sampled) if self.follows_parent => is_sampled,
            _ => {
                f64::from((u128::from_be_bytes(trace_id) >> 32) as u32)
                    < self.ratio * 2_f64.powi(32)
            }
        }
    }
}
