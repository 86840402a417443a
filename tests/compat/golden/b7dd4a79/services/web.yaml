# The service of web.toml as YAML.
name: web
command: [python3, -m, http.server, $PORT]
instances: 3
ports:
  http: 0
readiness:
  http: /
placement:
  spread: [zone]
traffic:
  listen: ["127.0.0.1:8080"]
