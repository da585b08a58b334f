# Three nodes on one machine, each with a volume of its own. From the repository's folder:
#   export LEVERET_NODE_TOKEN=$(openssl rand -hex 32)    the same at each start
#   export LEVERET_NODE_DEFAULT_USER=ann LEVERET_NODE_DEFAULT_PASSWORD=secret
#   export COMPOSE_FILE=docs/examples/deploy/compose.yaml
#   docker compose run --rm node-1 ctl cluster init --data-dir .leveret/node-1    only once
#   docker compose up --detach
name: leveret

x-node: &node
  image: leveret
  # With `on-failure`, the nodes would stay down after a reboot.
  restart: unless-stopped
  stop_grace_period: 15s
  # Healthy means caught up. To update, run `up --detach --no-deps --wait NODE` for each node.
  healthcheck:
    test:
      - CMD
      - python
      - -c
      - >-
        import http.client, sys; node = http.client.HTTPConnection('127.0.0.1:15672');
        node.request('GET', '/api/health/checks/is-in-service');
        sys.exit(node.getresponse().status != 200)
    interval: 5s
    start_period: 1h
  environment:
    LEVERET_NODE_TOKEN: ${LEVERET_NODE_TOKEN:?is the secret that the nodes share}
    # The first user, from your environment. `guest` can't log in from outside a container.
    LEVERET_NODE_DEFAULT_USER:
    LEVERET_NODE_DEFAULT_PASSWORD:

services:
  node-1:
    <<: *node
    build:
      context: ../../..
      dockerfile: docs/examples/deploy/Dockerfile
    command: node --name node-1 --peer-listen node-1:25672
    ports: ["127.0.0.1:5672:5672", "127.0.0.1:15672:15672"]
    volumes: ["node-1:/var/lib/leveret"]
  node-2:
    <<: *node
    command: node --name node-2 --peer-listen node-2:25672 --join node-1:25672
    depends_on: [node-1]
    ports: ["127.0.0.1:5673:5672", "127.0.0.1:15673:15672"]
    volumes: ["node-2:/var/lib/leveret"]
  node-3:
    <<: *node
    command: node --name node-3 --peer-listen node-3:25672 --join node-1:25672
    depends_on: [node-1]
    ports: ["127.0.0.1:5674:5672", "127.0.0.1:15674:15672"]
    volumes: ["node-3:/var/lib/leveret"]

volumes:
  node-1:
  node-2:
  node-3:
