//! What a pod in the place of Envoy's reference service says of variables that it cannot follow.

use super::*;

#[test]
fn a_variable_that_asks_for_what_is_not_offered_stops_the_start() {
    let plane = [("CONFIG_TYPE", "GRPC_XDS_SOTW"), ("CONFIG_GRPC_XDS_SERVER_USE_TLS", "true")];
    for (name, value, why) in [
        ("GRPC_UDS", "/run/rls.sock", "GRPC_PORT"),
        ("GRPC_CLIENT_TLS_SAN", "envoy", "GRPC_CLIENT_TLS_CACERT"),
        ("CONFIG_GRPC_XDS_CLIENT_ADDITIONAL_HEADERS", "a=b", "name1:value1"),
        ("CONFIG_GRPC_XDS_SERVER_URL", "a b", "envoy-gateway:18001"),
        ("CONFIG_GRPC_XDS_CLIENT_TLS_CERT", "/certs/tls.crt", "set CONFIG_GRPC_XDS_CLIENT_TLS_CERT and"),
        ("CONFIG_GRPC_XDS_CLIENT_TLS_KEY", "/certs/tls.key", "set CONFIG_GRPC_XDS_CLIENT_TLS_CERT and"),
    ] {
        let set = [plane[0], plane[1], (name, value)];
        let variable = |name: &str| set.iter().find(|(set, _)| *set == name).map(|(_, value)| (*value).to_owned());
        let told = parse("rls: {}", "q.yaml", &variable, &Flags::default()).expect_err(name).to_string();
        assert!(told.contains(name) && told.contains(why), "{told}");
        assert_eq!(told.lines().count(), 1, "{told}");
    }
}
