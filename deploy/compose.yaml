# docker compose --file deploy/compose.yaml up --build
# Three nodes on one machine, to try the image. In production use three machines. This network can't be reached from outside,
# so the nodes need no certificates. Run commands inside: docker compose exec n1 geraft kv put color green --seeds cluster:7001
x-node: &node
  build: {context: .., dockerfile: deploy/Dockerfile}
  image: geraft
  restart: unless-stopped
  stop_grace_period: 60s
  networks:
    inside: {aliases: [cluster]}  # one name with the addresses of all nodes
  environment: {GERAFT_WEB_HOSTS: cluster}  # under which the page and its API answer, too

services:
  n1:
    <<: *node
    command: serve --id n1 --listen 0.0.0.0:7001 --advertise n1:7001 --data-dir /data/node --bootstrap n1=n1:7001,n2=n2:7001,n3=n3:7001 --insecure
    volumes: ["n1:/data"]
  n2:
    <<: *node
    command: serve --id n2 --listen 0.0.0.0:7001 --advertise n2:7001 --data-dir /data/node --bootstrap n1=n1:7001,n2=n2:7001,n3=n3:7001 --insecure
    volumes: ["n2:/data"]
  n3:
    <<: *node
    command: serve --id n3 --listen 0.0.0.0:7001 --advertise n3:7001 --data-dir /data/node --bootstrap n1=n1:7001,n2=n2:7001,n3=n3:7001 --insecure
    volumes: ["n3:/data"]
  backup:
    image: geraft
    depends_on: [n1]
    restart: unless-stopped
    healthcheck: {disable: true}
    networks: [inside]
    command: backup file:///backups --every 3600 --keep 48 --seeds cluster:7001
    volumes: ["backups:/backups"]

networks:
  inside: {internal: true}
volumes: {n1: {}, n2: {}, n3: {}, backups: {}}
