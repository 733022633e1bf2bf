# Three nodes with certificates and tokens, which the first start makes. HTTP is published at LASTGOOD_HOST, an address of
# this machine. The usual one, loopback, keeps out neither its other users nor, before Docker 28, its neighbours.
x-node: &node
  image: &image ${LASTGOOD_IMAGE:-lastgood:0.8.0}
  networks: [lastgood]
  # Docker also restarts a node that must not go on (exit status 2 or 70): ever more rarely, and it ends at once.
  restart: unless-stopped
  stop_grace_period: 60s # a node archives its last changes before it ends
  depends_on:
    secrets: {condition: service_completed_successfully}
  environment: # of commands inside: docker compose exec n1 lastgood status
    LASTGOOD_ENDPOINTS: https://localhost:7801
    LASTGOOD_CACERT: /etc/lastgood/secrets/ca.pem
    LASTGOOD_TOKEN_FILE: /etc/lastgood/secrets/admin.token
    LASTGOOD_ALLOWED_HOSTS: "n1,n2,n3,${LASTGOOD_HOST:-127.0.0.1}"

services:
  secrets:
    image: *image
    build: . # here only: several builds of one tag at the same time fail
    network_mode: none
    volumes: ["secrets:/data"]
    working_dir: /data
    entrypoint: [sh, -euc]
    command:
      - |
        if [ -e tokens ]; then exit; fi
        rm -rf ./*
        names=localhost,${LASTGOOD_HOST:-127.0.0.1}
        lastgood certs . --node n1=$$names --node n2=$$names --node n3=$$names
        for role in read write admin; do
          lastgood token new --role $$role --name compose-$$role --out $$role.token
        done > tokens.new
        mv tokens.new tokens
  n1:
    <<: *node
    volumes: ["n1:/data", "secrets:/etc/lastgood/secrets:ro", "./deploy/compose/n1.toml:/etc/lastgood/node.toml:ro"]
    ports: ["${LASTGOOD_HOST:-127.0.0.1}:7801:7801"]
  n2:
    <<: *node
    volumes: ["n2:/data", "secrets:/etc/lastgood/secrets:ro", "./deploy/compose/n2.toml:/etc/lastgood/node.toml:ro"]
    ports: ["${LASTGOOD_HOST:-127.0.0.1}:7802:7801"]
  n3:
    <<: *node
    volumes: ["n3:/data", "secrets:/etc/lastgood/secrets:ro", "./deploy/compose/n3.toml:/etc/lastgood/node.toml:ro"]
    ports: ["${LASTGOOD_HOST:-127.0.0.1}:7803:7801"]

  # docker compose --profile observability up -d
  prometheus:
    profiles: [observability]
    image: prom/prometheus:v3.5.0
    user: "10001:65534" # the nodes' user, who may read the token, in the group that may write to /prometheus
    networks: [lastgood]
    restart: unless-stopped
    depends_on:
      secrets: {condition: service_completed_successfully}
    volumes: ["prometheus:/prometheus", "secrets:/etc/lastgood/secrets:ro", "./deploy/prometheus:/etc/prometheus:ro"]
    ports: ["127.0.0.1:9090:9090"]
  grafana:
    profiles: [observability]
    image: grafana/grafana:12.1.1
    networks: [lastgood]
    restart: unless-stopped
    environment: # for looking only, so nobody needs a password, and there is no admin with the usual one
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_SECURITY_DISABLE_INITIAL_ADMIN_CREATION: "true"
    volumes: ["./deploy/grafana:/etc/grafana/provisioning:ro"]
    ports: ["127.0.0.1:3000:3000"]

networks:
  lastgood:

volumes:
  n1:
  n2:
  n3:
  secrets:
  prometheus:
