// Reports an address with Kafka's own client: java -cp "$KAFKA_HOME/libs/*" Report.java 203.0.113.90

import java.util.Map;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

public class Report {
    public static void main(String[] arguments) throws Exception {
        String event = """
            {"type": "Anomaly.Detected.v1", "entity_kind": "ip", "entity_value": "%s", "severity_id": 5, "confidence": 0.93}
            """.formatted(arguments[0]);
        Map<String, Object> settings = Map.of("bootstrap.servers", "127.0.0.1:9092");
        try (var kafka = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            kafka.send(new ProducerRecord<>("ai.anomalies.json", arguments[0], event)).get();
        }
    }
}
