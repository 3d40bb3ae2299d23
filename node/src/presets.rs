//! The policies that go with the gateway's presets.

/// The name of each preset, with the YAML of its policy.
pub const POLICIES: &[(&str, &str)] = &[
    ("suricata", include_str!("../../deploy/policies/suricata.yaml")),
    ("zeek", include_str!("../../deploy/policies/zeek.yaml")),
    ("wazuh", include_str!("../../deploy/policies/wazuh.yaml")),
    ("falco", include_str!("../../deploy/policies/falco.yaml")),
    ("sshd", include_str!("../../deploy/policies/ssh.yaml")),
    ("fail2ban", include_str!("../../deploy/policies/fail2ban.yaml")),
    ("crowdsec", include_str!("../../deploy/policies/crowdsec.yaml")),
    ("ocsf", include_str!("../../deploy/policies/ocsf.yaml")),
    ("anomalies", include_str!("../../deploy/policies/anomalies.yaml")),
];
