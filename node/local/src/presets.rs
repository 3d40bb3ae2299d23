//! The ready policies: one for each of the gateway's presets, one for anomalies, and one for the score.

/// The name of each policy, which is also the group of its keys, with its YAML.
pub const POLICIES: &[(&str, &str)] = &[
    ("suricata", include_str!("../../../deploy/policies/suricata.yaml")),
    ("zeek", include_str!("../../../deploy/policies/zeek.yaml")),
    ("wazuh", include_str!("../../../deploy/policies/wazuh.yaml")),
    ("falco", include_str!("../../../deploy/policies/falco.yaml")),
    ("sshd", include_str!("../../../deploy/policies/ssh.yaml")),
    ("fail2ban", include_str!("../../../deploy/policies/fail2ban.yaml")),
    ("crowdsec", include_str!("../../../deploy/policies/crowdsec.yaml")),
    ("ocsf", include_str!("../../../deploy/policies/ocsf.yaml")),
    ("anomalies", include_str!("../../../deploy/policies/anomalies.yaml")),
    ("score", include_str!("../../../deploy/policies/score.yaml")),
];

/// The groups of the sensor of `dev` and of compose, which may try every preset.
pub const SENSOR_GROUPS: [&str; 8] =
    ["crowdsec", "fail2ban", "falco", "ocsf", "sshd", "suricata", "wazuh", "zeek"];

#[cfg(test)]
mod tests {
    #[test]
    fn ready_policies_doubt_the_same_keys_as_the_alert() {
        let doubt = format!("propose_if: producer.conduct < {} ", cybermesh_answers::DOUBTED_BELOW_BP);
        for (name, text) in super::POLICIES {
            assert_eq!(text.contains("action: block"), text.contains(&doubt), "{name}");
        }
    }
}
