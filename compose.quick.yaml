# A first trial: `docker compose -f compose.quick.yaml up`. This is the node of compose.yaml with the chat demo, and with
# the quick build. Its programs are slower, so its image has a tag of its own.
services:
  wukongim:
    extends: {file: compose.yaml, service: wukongim}
    build:
      context: .
      args: {PROFILE: dev}
    image: wukongim-rust:quick
    ports:
      - "127.0.0.1:5172:5172"     # chat demo, /chatdemo
    environment:
      WK_DEMO_ADDR: 0.0.0.0:5172  # the line above limits it to this machine
      WK_DEMO_ON: "true"
      WK_DEMO_KILL: "true"        # visitors of the demo may kill workers
volumes:
  data:
