# The shop's programs, which share one image. To ship a release, change its tag and apply this file again.
name: migrate
namespace: shop
image: registry.example.com/shop:1
command: [migrate]
container: { registry_secret: registry, services: [db] }
environment: { PGHOST: db, PGUSER: shop }
secrets: { PGPASSWORD: shop-password }
task: { attempts: 3, timeout: 10m }
---
name: web
namespace: shop
image: registry.example.com/shop:1
command: [web]
container: { registry_secret: registry, services: [db] }
environment: { PGHOST: db, PGUSER: shop }
secrets: { PGPASSWORD: shop-password }
before_update: migrate
instances: 3
ports: { http: 0 }
readiness: { http: / }
update: { max_surge: 1, max_unavailable: 0, bake: 2s }
traffic: { host_names: [shop.example.com], certificate: shop-tls }
---
name: worker
namespace: shop
image: registry.example.com/shop:1
command: [worker]
container: { registry_secret: registry, services: [db] }
environment: { PGHOST: db, PGUSER: shop }
secrets: { PGPASSWORD: shop-password }
before_update: migrate
---
name: report
namespace: shop
image: registry.example.com/shop:1
command: [report]
container: { registry_secret: registry, services: [db] }
environment: { PGHOST: db, PGUSER: shop }
secrets: { PGPASSWORD: shop-password }
task: { schedule: "30 2 * * *", time_zone: Europe/Paris }
