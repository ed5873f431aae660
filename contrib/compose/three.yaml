# Three members. Start them with: docker compose -f contrib/compose/three.yaml up --wait
name: metastore-three
x-member: &member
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
    - --listen-peer-urls=http://0.0.0.0:2380
    - --initial-cluster-state=auto
    - --initial-cluster=m1=http://m1:2380,m2=http://m2:2380,m3=http://m3:2380
services:
  m1:
    <<: *member
    environment:
      ETCD_NAME: m1
      ETCD_ADVERTISE_CLIENT_URLS: http://m1:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://m1:2380
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["m1:/data"]
  m2:
    <<: *member
    environment:
      ETCD_NAME: m2
      ETCD_ADVERTISE_CLIENT_URLS: http://m2:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://m2:2380
    ports: ["127.0.0.1:22379:2379"]
    volumes: ["m2:/data"]
  m3:
    <<: *member
    environment:
      ETCD_NAME: m3
      ETCD_ADVERTISE_CLIENT_URLS: http://m3:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://m3:2380
    ports: ["127.0.0.1:32379:2379"]
    volumes: ["m3:/data"]
volumes:
  m1:
  m2:
  m3:
