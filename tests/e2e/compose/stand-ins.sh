# Builds stand-ins for the images of compose.yaml that cannot be pulled. engine.sh sources this file.

# Imports a tree of engine.sh and the files of `$scratch/added` as the image that compose.yaml has under this name.
import() { # import <name without a tag> <tree> <what it really is> <instruction of a Dockerfile…>
    local image changes=("${@:4}")
    image=$(grep -oE "\b$1:[0-9a-z.]+" compose.yaml | sort -u)
    cp -a "$trees/$2/." "$scratch/added"
    tar -c --numeric-owner -C "$scratch/added" . |
        docker import --change 'ENV PATH=/usr/bin' "${changes[@]/#/--change=}" - "$image" >/dev/null
    echo "stand-in for $image: $3"
    rm -r "$scratch/added" && mkdir -m 755 "$scratch/added"
}

add_script() { # add_script <path in the image>
    { echo '#!/bin/sh -e'; cat; } | install -D /dev/stdin "$scratch/added$1"
}

# The scripts take the same variables as those of the official image.
add_kafka() {
    local tool
    mkdir -p "$scratch/added/opt/kafka"
    cp -r "$(bash scripts/kafka.sh fetch)" "$scratch/added/opt/kafka/libs"
    install -d -o 1000 "$scratch/added"/{var/lib/kafka/data,mnt/shared/config,etc/kafka/secrets}
    add_script /opt/kafka/bin/kafka-run-class.sh <<'END'
exec /usr/lib/jvm/java-21-openjdk-*/bin/java ${KAFKA_HEAP_OPTS:--Xmx256M} ${KAFKA_JVM_PERFORMANCE_OPTS:--XX:+UseG1GC} \
    -Dorg.slf4j.simpleLogger.defaultLogLevel=warn -cp '/opt/kafka/libs/*' "$@"
END
    for tool in topics:TopicCommand console-producer:ConsoleProducer; do
        add_script "/opt/kafka/bin/kafka-${tool%:*}.sh" <<<"exec /opt/kafka/bin/kafka-run-class.sh org.apache.kafka.tools.${tool#*:} \"\$@\""
    done
    add_script /etc/kafka/docker/run <<'END'
env | awk -F = '/^KAFKA_/ && !/_OPTS=/ { name = tolower(substr($1, 7)); gsub("_", ".", name); print name "=" $2 }' >/tmp/properties
/opt/kafka/bin/kafka-run-class.sh kafka.tools.StorageTool format --ignore-formatted -t AAAAAAAAAAAAAAAAAAAAAQ -c /tmp/properties
exec /opt/kafka/bin/kafka-run-class.sh kafka.Kafka /tmp/properties
END
}

import_stand_ins() {
    mkdir -m 755 "$scratch/added"
    import busybox busybox "Debian's busybox" 'CMD ["sh"]'

    add_kafka
    import apache/kafka java "Apache Kafka's own jars on Debian's Java, with our start scripts" 'USER 1000' \
        'VOLUME ["/etc/kafka/secrets", "/var/lib/kafka/data", "/mnt/shared/config"]' 'CMD ["/etc/kafka/docker/run"]'

    install -D "$(command -v grpcurl)" "$scratch/added/usr/bin/grpcurl"
    import fullstorydev/grpcurl busybox 'the real grpcurl' 'ENTRYPOINT ["grpcurl"]'

    install -D "$(bash scripts/unpack.sh prometheus)/usr/bin/prometheus" "$scratch/added/usr/bin/prometheus"
    install -d -o 65534 "$scratch/added/prometheus"
    import prom/prometheus busybox "Debian's Prometheus" 'USER 65534' 'ENTRYPOINT ["prometheus"]'

    add_script /run.sh <<'END'
mkdir /tmp/api && cat "$GF_SECURITY_ADMIN_PASSWORD__FILE" /etc/grafana/dashboards/* >/dev/null && echo ok >/tmp/api/health
exec httpd -f -p 3000 -h /tmp
END
    import grafana/grafana-oss busybox 'no Grafana, but a server that reads its files and answers its health check' \
        'USER 472' 'STOPSIGNAL SIGKILL' 'ENTRYPOINT ["/run.sh"]'
}
