# Envoy instead of `holdfast lb`. It discovers the endpoints of service `web` from the controllers of `make run`.
#   envoy -c examples/services/envoy.yaml
node: { id: envoy, cluster: envoy }
static_resources:
  listeners:
    - address: { socket_address: { address: 127.0.0.1, port_value: 8081 } }
      filter_chains:
        - filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: web
                route_config:
                  virtual_hosts:
                    - name: web
                      domains: ["*"]
                      routes:
                        - match: { prefix: / }
                          route:
                            cluster: web
                            # Retry only requests that no instance has started to process.
                            retry_policy:
                              retry_on: connect-failure,refused-stream,reset-before-request
                              num_retries: 3
                              retry_host_predicate:
                                - name: envoy.retry_host_predicates.previous_hosts
                                  typed_config:
                                    "@type": type.googleapis.com/envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate
                http_filters:
                  - name: envoy.filters.http.router
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router
  clusters:
    - name: web
      type: EDS
      connect_timeout: 1s
      eds_cluster_config:
        # NAME, or NAMESPACE/NAME.
        service_name: web
        eds_config:
          resource_api_version: V3
          api_config_source:
            api_type: GRPC
            transport_api_version: V3
            grpc_services: [envoy_grpc: { cluster_name: controllers }]
    - name: controllers
      connect_timeout: 1s
      typed_extension_protocol_options:
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          explicit_http_config:
            # Keep-alive pings detect an unreachable controller, so that Envoy fails over.
            http2_protocol_options: { connection_keepalive: { interval: 5s, timeout: 3s } }
      load_assignment:
        cluster_name: controllers
        endpoints:
          - lb_endpoints:
              - endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: 2379 } } }
              - endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: 2389 } } }
              - endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: 2399 } } }
