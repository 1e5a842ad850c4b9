# Three nodes on one machine, to try logdrive or to develop against it. They wait until you found the cluster, once:
#
#   docker compose up --detach
#   for node in node-1 node-2 node-3; do docker compose exec $node logdrive init --config /etc/logdrive/node.toml; done
name: logdrive

x-node: &node
  image: logdrive
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 90s
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  mem_limit: 2g
  # A node takes a core for each, and the three share this machine.
  cpus: 2
  healthcheck:
    test: [CMD, logdrive, status]
    interval: 10s

services:
  node-1:
    <<: *node
    environment: { NODE_HOST: node-1 }
    volumes: ["./node.toml:/etc/logdrive/node.toml:ro,z", "node-1:/var/lib/logdrive"]
  node-2:
    <<: *node
    environment: { NODE_HOST: node-2 }
    volumes: ["./node.toml:/etc/logdrive/node.toml:ro,z", "node-2:/var/lib/logdrive"]
  node-3:
    <<: *node
    environment: { NODE_HOST: node-3 }
    volumes: ["./node.toml:/etc/logdrive/node.toml:ro,z", "node-3:/var/lib/logdrive"]

volumes:
  node-1:
  node-2:
  node-3:
