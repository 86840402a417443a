//! The syntax of Envoy cluster names: `[NAMESPACE/]NAME[?KEY=VALUE[&KEY=VALUE]...]`.

use proto::v1;

/// The endpoints that a cluster name selects.
#[derive(Debug, Default, PartialEq)]
pub(super) struct ClusterName {
    /// The service and the filter.
    pub(super) request: v1::WatchGroupEndpointsRequest,
    /// Name of the instances' port. Empty selects the one that receives requests.
    port: String,
}

impl ClusterName {
    pub(super) fn parse(text: &str) -> Result<ClusterName, String> {
        let (service, filters) = text.split_once('?').unwrap_or((text, ""));
        let (namespace, name) = service.split_once('/').unwrap_or(("", service));
        let mut parsed = ClusterName::default();
        parsed.request.service = Some(v1::WatchEndpointsRequest {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            revision: 0,
            include_unknown: true,
        });
        for filter in filters.split_terminator('&') {
            let invalid = || {
                format!(
                    "expected component=NAME, shard=NUMBER, role=primary|replica or port=NAME, got {filter:?}"
                )
            };
            match filter.split_once('=').filter(|(_, value)| !value.is_empty()) {
                Some(("component", name)) => parsed.request.component = name.to_owned(),
                Some(("shard", number)) => {
                    parsed.request.shard = Some(number.parse().map_err(|_| invalid())?)
                }
                Some(("role", role @ ("primary" | "replica"))) => parsed.request.role = role.to_owned(),
                Some(("port", name)) => parsed.port = name.to_owned(),
                _ => return Err(invalid()),
            }
        }
        Ok(parsed)
    }

    /// Whether it filters by component, shard or role. If not, it means the component that receives HTTP
    /// requests.
    pub(super) fn selects_groups(&self) -> bool {
        let request = &self.request;
        !request.component.is_empty() || request.shard.is_some() || !request.role.is_empty()
    }

    /// Returns the address of the selected port, if the endpoint has that port.
    pub(super) fn address(&self, endpoint: &v1::Endpoint) -> Option<String> {
        match self.port.as_str() {
            "" => Some(endpoint.address.clone()),
            port => endpoint.addresses.get(port).cloned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_are_optional_and_validated() {
        let plain = ClusterName::parse("web").expect("valid");
        assert!(!plain.selects_groups());
        let full = ClusterName::parse("a/b?role=replica&shard=0&component=db&port=admin").expect("valid");
        let request = v1::WatchGroupEndpointsRequest {
            service: Some(v1::WatchEndpointsRequest {
                namespace: "a".into(),
                name: "b".into(),
                revision: 0,
                include_unknown: true,
            }),
            component: "db".into(),
            shard: Some(0),
            role: "replica".into(),
        };
        assert_eq!((full.request, full.port.as_str()), (request, "admin"));
        for filter in ["role=leader", "shard=-1", "component=", "zone=a", "primary"] {
            let error = ClusterName::parse(&format!("web?{filter}")).expect_err("invalid");
            assert!(error.ends_with(&format!("{filter:?}")), "{error}");
        }
    }
}
