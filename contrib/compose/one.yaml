# One member. Start it with: docker compose -f contrib/compose/one.yaml up --wait
name: metastore-one
services:
  metastore:
    image: ${METASTORE_IMAGE:-localhost/metastore:0.3.0}
    user: "65532"
    read_only: true
    restart: unless-stopped
    healthcheck:
      test: [CMD, metastore, status]
      interval: 10s
      timeout: 10s
      start_period: 1m
    command:
      - metastore
      - --data-dir=/data/metastore
      - --listen-client-urls=http://0.0.0.0:2379
      - --advertise-client-urls=http://metastore:2379
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["data:/data"]
volumes:
  data:
