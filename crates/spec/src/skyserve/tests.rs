//! Tests of the conversion of SkyServe files.

use super::*;

fn check(skyserve: &str, expected: &str, omitted: &[&str]) {
    let conversion = convert_text(skyserve, None, "a").expect("converted");
    let expected = expected.replacen('{', "{update: {max_surge: 1, max_unavailable: 0}, ", 1);
    assert_eq!(
        crate::parse(&conversion.file, Syntax::Toml),
        crate::parse(&expected, Syntax::Yaml)
    );
    let fields: Vec<&str> = conversion
        .omitted
        .iter()
        .map(|omission| omission.field.as_str())
        .collect();
    assert_eq!(fields, omitted);
}

#[test]
fn secrets_are_left_to_the_secret_store() {
    let conversion = convert_text("{run: serve, secrets: {TOKEN: hunter2}}", None, "a").expect("converted");
    let file = conversion.file;
    assert!(
        file.contains("`holdfast secret set`") && file.contains("[secrets]"),
        "{file}"
    );
    assert!(
        !file.contains("[environment]") && !file.contains("hunter2"),
        "{file}"
    );
}

#[test]
fn converts_a_fixed_service() {
    check(
        "{service: {readiness_probe: /ping, replicas: 4}, resources: {ports: 8080}, run: ./serve}",
        "{name: a, command: [bash, -c, ./serve], instances: 4, ports: {http: 8080}, readiness: {http: /ping, timeout: 15s}}",
        &[],
    );
}

#[test]
fn port_is_allocated_only_if_the_program_follows() {
    check(
        "{resources: {ports: 8080}, run: serve --port 8080 -v}",
        "{name: a, command: [bash, -c, 'serve --port ${PORT_HTTP} -v'], ports: {http: 0}}",
        &[],
    );
    check(
        "{resources: {ports: 8080, image_id: 'docker:b'}, run: serve}",
        "{name: a, image: b, command: [bash, -c, serve], ports: {http: 0}, settings: {port.http: '8080'}}",
        &[],
    );
    for fields in [
        "run: serve",
        "run: serve --tokens 8080",
        "run: serve --port 80801",
        "run: serve --port 8080 & curl localhost:8080",
        "run: serve --port 8080, envs: {SELF: 'localhost:8080'}",
    ] {
        let text = format!("{{resources: {{ports: 8080}}, {fields}}}");
        let file = convert_text(&text, None, "a").expect(fields).file;
        assert!(
            file.contains("http = 8080") && file.contains(FIXED_PORT_NOTE),
            "{file}"
        );
    }
}

#[test]
fn converts_an_autoscaled_service_and_lists_what_it_omits() {
    check(
        "name: llm\nenvs: {MODEL: 1.10, TOKEN: null}\nsetup: pip install x\nrun: |\n  cd x\n  ./serve \"$MODEL\"\n\
         resources: {ports: [8080], cpus: 4+, memory: 32+, accelerators: {L4: 1}}\nservice:\n  \
         load_balancing_policy: round_robin\n  \
         readiness_probe: {path: /v1, initial_delay_seconds: 600, timeout_seconds: 5, post_data: {a: b}}\n  \
         replica_policy: {min_replicas: 0, max_replicas: 3, target_qps_per_replica: 2.5, upscale_delay_seconds: 60}",
        "{name: llm, setup: [bash, -c, pip install x], devices: {gpu: 1}, \
         command: [bash, -c, \"cd \\\"$HOLDFAST_SHARED\\\" || exit\\ncd x\\n./serve \\\"$MODEL\\\"\\n\"], environment: {MODEL: '1.10'}, \
         ports: {http: 8080}, resources: {cpu: 4, memory: 32GiB}, traffic: {balance: round-robin}, \
         readiness: {http: /v1, deadline: 10m, timeout: 5s, body: '{\"a\":\"b\"}', \
         headers: {content-type: application/json}}, \
         instances: {min: 0, max: 3, target: {requests: 2.5}, up_delay: 1m}}",
        &["resources.accelerators.L4", "envs.TOKEN"],
    );
}

#[test]
fn converts_images_spot_instances_and_probe_requests() {
    check(
        r#"{run: serve, setup: prepare, envs: {M: 'a"b'}, resources: {image_id: "docker:vllm/vllm:1", use_spot: true},
            service: {replica_policy: {min_replicas: 3, base_ondemand_fallback_replicas: 1, dynamic_ondemand_fallback: true},
            readiness_probe: {path: /, headers: {Authorization: "Bearer ${KEY}"}, post_data: {m: [$M, "${M}x", $MM], n: 1}}}}"#,
        r#"{name: a, image: "vllm/vllm:1", command: [bash, -c, serve], environment: {M: 'a"b'}, ports: {http: 0},
            instances: 3, placement: {preemptible: {min_regular: 1}}, readiness: {http: /, timeout: 15s,
            headers: {Authorization: "Bearer ${KEY}", content-type: application/json},
            body: '{"m":["a\"b","a\"bx","$MM"],"n":1}'}}"#,
        &["setup"],
    );
}

#[test]
fn converts_the_count_of_accelerators() {
    for (accelerators, gpus) in [
        ("L4", Some(1)),
        ("'A100:4'", Some(4)),
        ("'V100:0.5'", Some(1)),
        ("{L4, A10G}", Some(1)),
        ("['L4:2', 'A10G:2']", Some(2)),
        ("{L4: 2, A100: 1}", None),
        ("tpu-v2-8", None),
    ] {
        let text = format!("{{run: a, resources: {{use_spot: false, accelerators: {accelerators}}}}}");
        let conversion = convert_text(&text, None, "a").expect(accelerators);
        let spec = crate::parse(&conversion.file, Syntax::Toml).expect("valid").spec;
        assert_eq!(
            spec.launch.expect("set").devices.get("gpu").copied(),
            gpus,
            "{accelerators}"
        );
        assert_eq!(spec.placement.expect("set").preemptible, None);
        let is_omitted = conversion.omitted[0].field == "resources.accelerators";
        assert_eq!(is_omitted, gpus.is_none(), "{accelerators}");
    }
}
