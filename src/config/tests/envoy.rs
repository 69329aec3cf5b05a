//! Tests for unsupported and invalid envoyproxy/ratelimit variables.

use super::*;

#[test]
fn unusable_variable_prevents_startup() {
    let plane = [("CONFIG_TYPE", "GRPC_XDS_SOTW"), ("CONFIG_GRPC_XDS_SERVER_USE_TLS", "true")];
    for (name, value, why) in [
        ("GRPC_UDS", "/run/rls.sock", "GRPC_PORT"),
        ("GRPC_CLIENT_TLS_SAN", "envoy", "GRPC_CLIENT_TLS_CACERT"),
        ("CONFIG_GRPC_XDS_CLIENT_ADDITIONAL_HEADERS", "a=b", "name1:value1"),
        ("CONFIG_GRPC_XDS_SERVER_URL", "a b", "envoy-gateway:18001"),
        ("CONFIG_GRPC_XDS_CLIENT_TLS_CERT", "/certs/tls.crt", "Set CONFIG_GRPC_XDS_CLIENT_TLS_CERT and"),
        ("CONFIG_GRPC_XDS_CLIENT_TLS_KEY", "/certs/tls.key", "Set CONFIG_GRPC_XDS_CLIENT_TLS_CERT and"),
    ] {
        let set = [plane[0], plane[1], (name, value)];
        let variable = |name: &str| set.iter().find(|(set, _)| *set == name).map(|(_, value)| (*value).to_owned());
        let message = parse("rls: {}", "q.yaml", &variable, &Flags::default()).expect_err(name).to_string();
        assert!(message.contains(name) && message.contains(why), "{message}");
        assert_eq!(message.lines().count(), 1, "{message}");
    }
}
