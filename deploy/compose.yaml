# docker compose --file deploy/compose.yaml up --build      with GERAFT_SECRET in the environment, from `geraft secret`
# Three nodes on one machine, to try the image. In production use three machines. This network can't be reached from outside.
# Run commands inside: docker compose exec n1 geraft kv put color green --seeds cluster:7001
x-node: &node
  build: {context: .., dockerfile: deploy/Dockerfile}
  image: geraft
  restart: unless-stopped
  stop_grace_period: 60s
  networks:
    inside: {aliases: [cluster]}  # one name with the addresses of all nodes
  command: serve --listen 0.0.0.0:7001 --data-dir /data/node --bootstrap n1=n1:7001,n2=n2:7001,n3=n3:7001
  environment: &variables
    GERAFT_SECRET: ${GERAFT_SECRET:?set it to what geraft secret prints}
    GERAFT_WEB_HOSTS: cluster  # under which the page and its API answer, too

services:
  n1:
    <<: *node
    volumes: ["n1:/data"]
  n2:
    <<: *node
    volumes: ["n2:/data"]
  n3:
    <<: *node
    volumes: ["n3:/data"]
  backup:
    image: geraft
    depends_on: [n1]
    restart: unless-stopped
    healthcheck: {disable: true}
    networks: [inside]
    environment: *variables
    command: backup file:///backups --every 3600 --keep 48 --seeds cluster:7001
    volumes: ["backups:/backups"]

networks:
  inside: {internal: true}
volumes: {n1: {}, n2: {}, n3: {}, backups: {}}
