# One server of the cluster, with the settings in .env.
services:
  vault:
    image: ${RELEASE:-keystead}
    container_name: ${VAULT_CONTAINER_NAME:?set it in .env}
    command: server -config=/vault/config
    # The server uses ports 8200 and 8201 and the host names of the machine. Audit files show the clients' addresses.
    network_mode: host
    restart: unless-stopped
    # At SIGTERM, the server transfers leadership and completes the requests in flight.
    stop_grace_period: 60s
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    # Keys must not get into swap space.
    ulimits:
      memlock: ${MEMLOCK:--1}
    environment:
      AWS_ACCESS_KEY_ID:
      AWS_SECRET_ACCESS_KEY:
      AWS_SESSION_TOKEN:
    volumes:
      - data:/var/lib/keystead
      - ./config:/vault/config:ro
      - ./tls:/vault/tls:ro
      - ./logs:/vault/logs
      - ./backups:/vault/backups

volumes:
  data:
    name: ${VAULT_DATA_VOLUME:?set it in .env}
