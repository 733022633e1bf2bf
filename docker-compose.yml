# A three-node cluster. The first start generates its certificates and tokens.
#
# The HTTP ports are published on LASTGOOD_HOST, which must be an address of this machine. Even the default, loopback,
# needs authentication: other local users can reach it, and before Docker 28 so can hosts on the same network.
x-node: &node
  image: &image ${LASTGOOD_IMAGE:-lastgood:0.14.0}
  networks: [lastgood]
  # Docker also restarts a node after a fatal error (exit status 2 or 70). The node exits again immediately, and Docker
  # increases the delay each time.
  restart: unless-stopped
  stop_grace_period: 60s # a node archives its last changes before it exits
  depends_on:
    secrets: {condition: service_completed_successfully}
  environment: # for commands in the container, such as `docker compose exec n1 lastgood status`
    LASTGOOD_ENDPOINTS: https://localhost:7801
    LASTGOOD_CACERT: /etc/lastgood/secrets/ca.pem
    LASTGOOD_TOKEN_FILE: /etc/lastgood/secrets/admin.token
    LASTGOOD_ALLOWED_HOSTS: "n1,n2,n3,${LASTGOOD_HOST:-127.0.0.1}"

services:
  secrets:
    image: *image
    build: . # only this service builds the image, because concurrent builds of one tag fail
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
    user: "10001:65534" # the nodes' user can read the token, and this group can write to /prometheus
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
    environment: # allows anonymous read-only access, and creates no admin account with a default password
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
