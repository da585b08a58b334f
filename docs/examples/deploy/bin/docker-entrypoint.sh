#!/bin/sh
# Runs a command of `leveret`, or a program such as rabbitmq-server or bash.
set -eu

# If a volume is mounted where RabbitMQ keeps its data, keep ours in it, too.
volume=/var/lib/rabbitmq
if mountpoint -q $volume/mnesia 2> /dev/null; then volume=$volume/mnesia; fi
if mountpoint -q $volume 2> /dev/null && [ ! -e .leveret ] && [ -z "${LEVERET_NODE_DATA_DIR:-}" ]; then
    if [ ! -d $volume/leveret ] && [ -n "$(ls -A $volume)" ]; then
        echo "leveret: RabbitMQ's queues and users in $volume are not read; import its definitions" >&2
    fi
    if ! mkdir -p $volume/leveret; then
        echo "leveret: the user $(id -u) cannot write to the volume at $volume;" \
            "run chown $(id -u) on its folder, or run the container as the folder's owner" >&2
        exit 4
    fi
    ln -sfn $volume/leveret .leveret
fi

case "${1:-}" in
    rabbitmq* | leveret | sh | bash | *.sh | */*) exec "$@" ;;
    *) exec leveret "$@" ;;
esac
