# Workers that scale with the length of a queue. None run at night or while the queue is empty.
name: resize
namespace: pictures
command: [/opt/pictures/bin/resize, --queue, $QUEUE]
environment:
  QUEUE: incoming
resources:
  cpu: 1
  memory: 512MiB
instances:
  min: 0
  max: 20
  target:
    custom:
      queue: 100
restart:
  max: 10
  window: 1h
update:
  mode: rolling
  max_unavailable: 5
downtime:
  - from: "23:00"
    until: "05:00"
