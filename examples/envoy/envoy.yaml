admin:
  address: { socket_address: { address: 127.0.0.1, port_value: 9901 } }
static_resources:
  listeners:
    - address: { socket_address: { address: 127.0.0.1, port_value: 4000 } }
      additional_addresses:
        - address: { socket_address: { address: 127.0.0.1, port_value: 4001 } }
        - address: { socket_address: { address: 127.0.0.1, port_value: 4002 } }
      filter_chains:
        - filters:
            - name: http
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: llm
                route_config:
                  virtual_hosts:
                    - name: llm
                      domains: ["*"]
                      routes: [{ match: { prefix: / }, route: { cluster: stub } }]
                      rate_limits:
                        - actions: [{ request_headers: { header_name: authorization, descriptor_key: client } }]
                http_filters:
                  - name: ratelimit
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit
                      domain: llm
                      timeout: 1s
                      failure_mode_deny: true
                      rate_limit_service: { grpc_service: { envoy_grpc: { cluster_name: quotum } } }
                  - name: router
                    typed_config: { "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router }
  clusters:
    - name: stub
      load_assignment:
        cluster_name: stub
        endpoints:
          - lb_endpoints:
              - endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: 4010 } } }
    - name: quotum
      typed_extension_protocol_options:
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          explicit_http_config:
            # Closes a connection to a lost node, on which every call would fail.
            http2_protocol_options: { connection_keepalive: { interval: 2s, timeout: 2s } }
      load_assignment:
        cluster_name: quotum
        endpoints:
          - lb_endpoints:
              - endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: 8080 } } }
              - endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: 8081 } } }
              - endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: 8082 } } }
