"""Checks the alert rules with promtool, and their links, without a cluster."""

import json
import re
import subprocess
import tempfile
from pathlib import Path

from tests.integration.monitoring.monitoring import DEPLOY, ROOT, RULES, alerts, anchors
from tests.integration.store import StoreTest

MINUTES = 90
# A series that rises from 0 to 1 in the last minute.
BRIEFLY = f"0x{MINUTES - 1} 1"


def member_metric(metric):
    return f'holdfast_service_member_metric{{name="default/db",member="db-0-0",metric="{metric}"}}'


def near_limit(metric):
    return [(member_metric(metric), "95", "80"), (member_metric(f"max_{metric}"), "100", "100")]


# For each alert: its series, each with the values that make it fire and similar ones that do not. A value is
# a constant, `+N` for a counter that grows by N a minute, or in promtool's notation. A series is on instance
# `a` unless it names another. The alert is evaluated after MINUTES.
CASES = {
    "NodeDown": [('up{job="holdfast"}', "0", f"1x{MINUTES - 1} 0"), ('up{job="other"}', "1", "0")],
    "NodeUnreachable": [
        ('holdfast_peer_state{peer="2",state="alive"}', "0", "1"),
        ('holdfast_peer_state{peer="2",state="dead"}', "1", "0"),
    ],
    "ClusterDown": [('up{job="holdfast"}', "0", "0"), ('up{job="holdfast",instance="b"}', "0", "1")],
    "QuorumLost": [
        ('holdfast_partition_has_leader{partition="0"}', "1", "1"),
        ('holdfast_partition_has_leader{partition="1"}', "0", "0"),
        ('holdfast_partition_has_leader{partition="1",instance="b"}', "0", "1"),
    ],
    # A cluster of two nodes has one peer, and is not expected to survive a failure.
    "NoFailureSurvivable": [
        ("holdfast_survivable_node_failures", "0", "0"),
        ('holdfast_peer_state{peer="2",state="alive"}', "1", "1"),
        ('holdfast_peer_state{peer="2",state="dead"}', "0", "0"),
        ('holdfast_peer_state{peer="3",state="alive"}', "0", "_"),
        ('holdfast_peer_state{peer="1",state="alive",instance="b"}', "1", "1"),
    ],
    # The meta partition gets another leader five minutes before the end.
    "ZoneCritical": [
        ("holdfast_critical_zones", f"1x{MINUTES - 6} stale", f"0x{MINUTES - 6} stale"),
        ('holdfast_critical_zones{instance="b"}', f"_x{MINUTES - 5} 1x5", f"_x{MINUTES - 5} 1x5"),
    ],
    "NodeLost": [("holdfast_lost_nodes", "1", BRIEFLY)],
    "FrequentElections": [('holdfast_partition_term{partition="1"}', "+1", "40x80 46x10")],
    "ReplicaLagging": [
        ('holdfast_partition_committed{partition="1",instance="b"}', "+60000", f"30000+60000x{MINUTES}"),
        ('holdfast_partition_applied{partition="1"}', "+50000", "+60000"),
    ],
    "ReplicaCorrupt": [("holdfast_damaged_replicas_total", BRIEFLY, "1")],
    "RequestsFailing": [
        ("holdfast_requests_total", "+100", "+100"),
        ('holdfast_requests_failed_total{code="Unavailable"}', "+10", "+1"),
        ('holdfast_requests_failed_total{code="NotFound"}', "0", "+50"),
    ],
    "WritesSlow": [
        ('holdfast_commit_seconds_bucket{le="0.4096"}', "+900", "+995"),
        ('holdfast_commit_seconds_bucket{le="0.8192"}', "+1000", "+1000"),
        ('holdfast_commit_seconds_bucket{le="+Inf"}', "+1000", "+1000"),
    ],
    "Overloaded": [("holdfast_refused_busy_total", "+1", BRIEFLY)],
    "ConnectionsRejected": [('holdfast_connections_rejected_total{port="client"}', "+1", BRIEFLY)],
    "DiskSpaceLow": [("holdfast_disk_free_bytes", "1e9", "3e9")],
    "DiskFull": [("holdfast_disk_full", "1", "0")],
    "DiskSlow": [("holdfast_disk_slow", "1", BRIEFLY)],
    "SnapshotTooOld": [
        ('holdfast_snapshot_age_seconds{partition="0"}', "60", "60"),
        ('holdfast_snapshot_age_seconds{partition="1"}', "Inf " * (MINUTES + 1), "86400"),
    ],
    "NoSnapshotRepository": [
        ("holdfast_replicas", "2", "2"),
        ('holdfast_snapshot_age_seconds{partition="0"}', "_", "60"),
    ],
    "RepositoryFailing": [("holdfast_repository_trouble_seconds", "+60", BRIEFLY)],
    "LogArchiveLagging": [
        ("holdfast_log_archive_lag_seconds", "+60", "5"),
        ('holdfast_log_archive_lag_seconds{instance="b"}', "+60", "+60"),
        ('holdfast_log_archive_lag_seconds{instance="c"}', "0", "0"),
    ],
    "LogArchiveGap": [("holdfast_log_archive_gaps_total", BRIEFLY, "1")],
    "ServiceUnavailable": [
        ('holdfast_services{health="none_ready"}', "1", BRIEFLY),
        ('holdfast_services{health="idle"}', "0", "1"),
    ],
    "ServiceDegraded": [('holdfast_services{health="degraded"}', "1", BRIEFLY)],
    "NoPrimary": [('holdfast_service_primary_present{name="default/db"}', "0", f"1x{MINUTES - 1} 0")],
    "CommitsBlocked": [('holdfast_service_missing_acks{name="default/db"}', "1", f"0x{MINUTES - 1} 1")],
    "DatabaseLagging": [('holdfast_service_replication_lag{name="default/db"}', "2e8", "1e6")],
    "BackupTooOld": [
        ('holdfast_service_last_backup_age_seconds{name="default/db"}', "8000", "4000"),
        ('holdfast_service_backup_interval_seconds{name="default/db"}', "3600", "3600"),
    ],
    "ArchiveFailing": [
        ('holdfast_service_archive_pending_files{name="default/db"}', "3", "3"),
        ('holdfast_service_last_archived_age_seconds{name="default/db"}', "+60", "10"),
    ],
    "TaskFailed": [('holdfast_task_failed{name="default/report"}', "1", "0")],
    "TaskBlocked": [('holdfast_task_blocked{name="default/report"}', "1", "0")],
    "DriverDown": [("holdfast_hosts_with_failing_driver", "1", "0")],
    "DrillFailed": [('holdfast_service_drill_failed{name="default/db"}', "1", "0")],
    "DrillOverdue": [
        ('holdfast_service_last_drill_age_seconds{name="default/db"}', "8000", "4000"),
        ('holdfast_service_drill_interval_seconds{name="default/db"}', "3600", "3600"),
    ],
    "DatabaseConnections": near_limit("connections"),
    "DatabaseVolumeFull": near_limit("volume_bytes"),
    "DatabaseMemory": near_limit("memory_bytes"),
    "TransactionIdsAging": [(member_metric("transaction_id_age"), "2e9", "2e8")],
    "WalRetained": [(member_metric("retained_wal_bytes"), "5e9", "1e9")],
    "HooksFailing": [("holdfast_service_hook_failures_total", "+1", BRIEFLY)],
    "ChangeBlocked": [
        ('holdfast_change_plans{state="blocked"}', "1", BRIEFLY),
        ('holdfast_change_plans{state="paused"}', "0", "1"),
    ],
    "GuardHalted": [("holdfast_guard_halted_services", "1", "0")],
    "GuardBypassed": [("holdfast_guard_bypasses_total", BRIEFLY, "1")],
    "MessagesParked": [("holdfast_entity_parked_messages", "1", "0")],
    "EntityBacklog": [
        ('holdfast_entity_backlog_ratio{name="default/shop"}', "0.1", "0.7"),
        ('holdfast_entity_message_delay_seconds{name="default/shop"}', "400", "200"),
    ],
    "NamespaceQuota": [('holdfast_namespace_quota_ratio{name="team-a"}', "0.95", "0.8")],
    "NamespaceRejected": [('holdfast_namespace_rejections_total{name="team-a"}', "+120", "+30")],
    "EntityQuota": [('holdfast_entity_quota_ratio{name="default/shop"}', "0.9", "0.7")],
    "InvocationStuck": [('holdfast_entity_invocation_delay_seconds{name="default/shop"}', "700", "500")],
    "AgentDetached": [
        ("holdfast_agent_controllers", "3", "3"),
        ("holdfast_agent_controllers_attached", "2", "3"),
    ],
    "LoadBalancerDisconnected": [("holdfast_lb_controller_connected", "0", "1")],
    # The clock starts at 0, so these are 11 and 23 days away.
    "CertificateExpiring": [
        ('holdfast_tls_certificate_expiry_timestamp_seconds{certificate="ca"}', "1e6", "2e6")
    ],
    "ClientCertificateExpiring": [
        ('holdfast_tls_client_certificate_notice_timestamp_seconds{name="host-a"}', "1", "2e6")
    ],
    "ListenerCertificateExpiring": [("holdfast_lb_tls_certificate_expiry_timestamp_seconds", "1e6", "2e6")],
    "RequestsDenied": [("holdfast_auth_denials_total", "+120", "+30")],
}


def input_series(selector, values):
    name, _, labels = selector.rstrip("}").partition("{")
    labels = [labels, 'cluster="main"', "" if "instance=" in labels else 'instance="a"']
    if values.startswith("+"):
        values = f"0{values}x{MINUTES}"
    elif re.fullmatch(r"[\d.e]+", values):
        values = f"{values}+0x{MINUTES}"
    return {"series": f"{name}{{{','.join(filter(None, labels))}}}", "values": values}


def rule_test(alert, series, fires):
    """A firing alert must have its cluster, and every label that its summary quotes."""
    quoted = ["cluster", *re.findall(r"\$labels\.(\w+)", alerts()[alert])] if fires else []
    matchers = [f'alertname="{alert}"', 'alertstate="firing"', *(f'{label}!=""' for label in quoted)]
    check = {
        "expr": f"count(ALERTS{{{','.join(matchers)}}})",
        "eval_time": f"{MINUTES}m",
        "exp_samples": [{"labels": "{}", "value": 1}] if fires else [],
    }
    inputs = [input_series(selector, firing if fires else quiet) for selector, firing, quiet in series]
    return {"interval": "1m", "input_series": inputs, "promql_expr_test": [check]}


class RulesTest(StoreTest):
    def promtool(self, *arguments):
        command = [self.require("promtool", "monitoring"), *arguments]
        result = subprocess.run(command, capture_output=True, text=True, timeout=300)
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)

    def test_the_files_are_valid(self):
        self.promtool("check", "rules", "--lint-fatal", RULES)
        self.promtool("check", "config", DEPLOY / "prometheus.yml")

    def test_every_alert_fires_and_stays_quiet(self):
        cases = {f"Holdfast{name}": series for name, series in CASES.items()}
        self.assertCountEqual(cases, alerts())
        tests = [rule_test(*case, fires) for case in cases.items() for fires in [True, False]]
        with tempfile.TemporaryDirectory() as directory:
            path = Path(directory, "tests.json")
            path.write_text(json.dumps({"rule_files": [str(RULES)], "tests": tests}))
            self.promtool("test", "rules", path)

    def test_every_alert_has_a_summary_a_severity_and_a_runbook(self):
        for name, rule in alerts().items():
            with self.subTest(name):
                self.assertRegex(rule, r'summary: ".+\."\n')
                self.assertRegex(rule, r"severity: (warning|critical)\b")
                page, anchor = re.search(r"runbook_url: (docs/\S+)#(\S+)", rule).groups()
                self.assertIn(anchor, anchors(ROOT / page))
