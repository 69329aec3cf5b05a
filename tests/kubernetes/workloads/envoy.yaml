# An Envoy that checks every request with the rate limit service. fleets.py fills in the variables.
static_resources:
  listeners:
    - address: { socket_address: { address: $host, port_value: $port } }
      filter_chains:
        - filters:
            - name: http
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: in
                route_config:
                  virtual_hosts:
                    - name: all
                      domains: ["*"]
                      rate_limits: [{ actions: [{ generic_key: { descriptor_key: tenant, descriptor_value: a } }] }]
                      routes: [{ match: { prefix: / }, route: { cluster: upstream } }]
                http_filters:
                  - name: limit
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit
                      domain: llm
                      failure_mode_deny: true
                      timeout: 2s
                      rate_limit_service: { transport_api_version: V3, grpc_service: { envoy_grpc: { cluster_name: rls } } }
                  - name: router
                    typed_config: { "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router }
  clusters:
    - name: upstream
      load_assignment:
        cluster_name: upstream
        endpoints: [{ lb_endpoints: [{ endpoint: { address: { socket_address: { address: $host, port_value: $upstream } } } }] }]
    - name: rls
      http2_protocol_options: { connection_keepalive: { interval: 2s, timeout: 2s } }
      load_assignment:
        cluster_name: rls
        endpoints: [{ lb_endpoints: [{ endpoint: { address: { socket_address: { address: $service, port_value: 8081 } } } }] }]
