# Alert rules for Prometheus. Scrape /metrics of the admin ports of all managers: only the leader has these metrics.
# The label `instance` is dropped, so that an alert continues when another manager becomes the leader.
# Test: promtool test rules penstock.rules.test.yml
groups:
  - name: penstock
    rules:
      - alert: PenstockNoLeader
        expr: absent(penstock_cluster_chains)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: No leading manager answers. Without one, the cluster stops.
      - alert: PenstockChainUnavailable
        expr: max without (instance) (penstock_cluster_check{check="chain-unavailable"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Some files cannot be read or written, because no target of their chain serves.
          remedy: Run `penstock status`.
      - alert: PenstockReplicaStale
        expr: max without (instance) (penstock_cluster_check{check="replica-stale"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A chain does not serve, because the disk that it waits for is an old copy.
          remedy: Run `penstock status`.
      - alert: PenstockGroupUnavailable
        expr: max without (instance) (penstock_cluster_check{check="group-unavailable"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Some coded files cannot be read, because too few members of their group serve.
          remedy: Run `penstock status`.
      - alert: PenstockGroupIncomplete
        expr: max without (instance) (penstock_cluster_check{check="group-incomplete"}) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: Groups of erasure coding lack members.
          remedy: Run `penstock status`.
      - alert: PenstockChainsNone
        expr: max without (instance) (penstock_cluster_check{check="chains-none"}) > 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: The cluster has no chains, so nothing can be stored.
          remedy: Run `penstock status`.
      - alert: PenstockChainIncomplete
        expr: max without (instance) (penstock_cluster_check{check="chain-incomplete"}) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: Chains have fewer replicas than they should have.
          remedy: Run `penstock status`.
      - alert: PenstockNodeFlapping
        expr: max without (instance) (max_over_time(penstock_cluster_check{check="node-flapping"}[5m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A storage node keeps failing and returning.
          remedy: Run `penstock status`.
      - alert: PenstockRequestPanicked
        expr: max without (instance) (penstock_cluster_check{check="request-panicked"}) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: A request has failed because of a bug in a server.
          remedy: Run `penstock status`.
      - alert: PenstockRestartNeeded
        expr: max without (instance) (penstock_cluster_check{check="restart-needed"}) > 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: A server does not use the changes of its file yet.
          remedy: Run `penstock status`.
      - alert: PenstockQuotaNearlyFull
        expr: max without (instance) (penstock_cluster_check{check="quota-nearly-full"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A directory has used 90 % of its quota.
          remedy: Run `penstock status`.
      - alert: PenstockMemoryLow
        expr: max without (instance) (penstock_cluster_check{check="memory-low"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A storage node has little memory left for the records of chunks.
          remedy: Run `penstock status`.
      - alert: PenstockMemoryFull
        expr: max without (instance) (penstock_cluster_check{check="memory-full"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A storage node refuses new chunks, because it has no memory left for their records.
          remedy: Run `penstock status`.
      - alert: PenstockScrubLate
        expr: max without (instance) (penstock_cluster_check{check="scrub-late"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A disk has not been verified in time.
          remedy: Run `penstock status`.
      - alert: PenstockWorkFailing
        expr: max without (instance) (penstock_cluster_check{check="work-failing"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Background work of a metadata server fails again and again.
          remedy: Run `penstock status`.
      - alert: PenstockFilesetFailing
        expr: max without (instance) (penstock_cluster_check{check="fileset-failing"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A scheduled snapshot is missing, or files have left a trash early.
          remedy: Run `penstock status`.
      - alert: PenstockNodeAway
        expr: max without (instance) (penstock_cluster_check{check="node-away"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A server sends no heartbeats.
          remedy: Run `penstock status`.
      - alert: PenstockNodeLate
        expr: max without (instance) (penstock_cluster_check{check="node-late"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The heartbeats of a server are late.
          remedy: Run `penstock status`.
      - alert: PenstockDiskFailed
        expr: max without (instance) (penstock_cluster_check{check="disk-failed"}) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: A disk is out of service.
          remedy: Run `penstock status`.
      - alert: PenstockDiskSlow
        expr: max without (instance) (penstock_cluster_check{check="disk-slow"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A disk is much slower than the others.
          remedy: Run `penstock status`.
      - alert: PenstockDiskNearlyFull
        expr: max without (instance) (penstock_cluster_check{check="disk-nearly-full"}) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: A disk is more than 85 % full.
          remedy: Run `penstock status`.
      - alert: PenstockDiskFull
        expr: max without (instance) (penstock_cluster_check{check="disk-full"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A disk is more than 95 % full. Writes fail when it is full.
          remedy: Run `penstock status`.
      - alert: PenstockDiskRefusing
        expr: max without (instance) (penstock_cluster_check{check="disk-refusing"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A disk has refused data for lack of space. Writes fail.
          remedy: Run `penstock status`.
      - alert: PenstockMetaUnavailable
        expr: max without (instance) (penstock_cluster_check{check="meta-unavailable"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: No metadata server is alive.
          remedy: Run `penstock status`.
      - alert: PenstockMetaStoreFailed
        expr: max without (instance) (penstock_cluster_check{check="meta-store-failed"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A metadata server cannot use its store.
          remedy: Run `penstock status`.
      - alert: PenstockMetaThrottled
        expr: max without (instance) (penstock_cluster_check{check="meta-throttled"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: FoundationDB throttles transactions.
          remedy: Run `penstock status`.
      - alert: PenstockMetaRetired
        expr: max without (instance) (penstock_cluster_check{check="meta-retired"}) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Metadata servers have retired one that still ran.
          remedy: Run `penstock status`.
      - alert: PenstockMapBehind
        expr: max without (instance) (penstock_cluster_check{check="map-behind"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The managers run with an old copy of their data, and have stopped the cluster.
          remedy: Run `penstock status`.
      - alert: PenstockMapNotStored
        expr: max without (instance) (penstock_cluster_check{check="map-not-stored"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A storage node cannot write the map into its data directory.
          remedy: Run `penstock status`.
      - alert: PenstockServerDiskFull
        expr: max without (instance) (penstock_cluster_check{check="server-disk-full"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The disk with the data directory of a manager or metadata server is nearly full.
          remedy: Run `penstock status`.
      - alert: PenstockRequestsStuck
        expr: max without (instance) (penstock_cluster_check{check="requests-stuck"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Programs wait for a server.
          remedy: Run `penstock status`.
      - alert: PenstockMountFenced
        expr: max without (instance) (penstock_cluster_check{check="mount-fenced"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A mount has discarded changes, and makes no further ones.
          remedy: Run `penstock status`.
      - alert: PenstockDataRefused
        expr: max without (instance) (penstock_cluster_check{check="data-refused"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A mount holds data that the chains have not taken.
          remedy: Run `penstock status`.
      - alert: PenstockNodeUnreachable
        expr: max without (instance) (penstock_cluster_check{check="node-unreachable"}) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The network of a server works only in part.
          remedy: Run `penstock status`.
      - alert: PenstockNodeSlow
        expr: max without (instance) (penstock_cluster_check{check="node-slow"}) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The network of a storage node is much slower than that of the others.
          remedy: Run `penstock status`.
      - alert: PenstockDiskStalled
        expr: max without (instance) (penstock_cluster_check{check="disk-stalled"}) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: A disk completes no operations.
          remedy: Run `penstock status`.
      - alert: PenstockLinkCut
        expr: max without (instance) (penstock_cluster_check{check="link-cut"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A storage node or a client cannot reach a server.
          remedy: Run `penstock status`.
      - alert: PenstockPathFailed
        expr: max without (instance) (penstock_cluster_check{check="path-failed"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A server cannot be reached at one of its addresses.
          remedy: Run `penstock status`.
      - alert: PenstockJobWaits
        expr: max without (instance) (penstock_cluster_check{check="job-waits"}) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: A job waits for an operator.
          remedy: Run `penstock status`.
      - alert: PenstockRacksShared
        expr: max without (instance) (penstock_cluster_check{check="racks-shared"}) > 0
        for: 6h
        labels:
          severity: warning
        annotations:
          summary: Chains have two replicas in one rack, although there are enough racks.
          remedy: Run `penstock status`.
      - alert: PenstockLinkSlow
        expr: max without (instance) (penstock_cluster_check{check="link-slow"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The network between two storage nodes is much slower than elsewhere.
          remedy: Run `penstock status`.
      - alert: PenstockDataDamaged
        expr: max without (instance) (penstock_cluster_check{check="data-damaged"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A chunk is damaged, and no other replica could repair it.
          remedy: Run `penstock status`.
      - alert: PenstockSettingRefused
        expr: max without (instance) (penstock_cluster_check{check="setting-refused"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A server has refused a setting.
          remedy: Run `penstock status`.
      - alert: PenstockReleaseMixed
        expr: max without (instance) (penstock_cluster_check{check="release-mixed"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: An upgrade has not been finished for a week.
          remedy: Run `penstock status`.
      - alert: PenstockBackupOld
        expr: max without (instance) (penstock_cluster_backup_age_seconds) > 26 * 3600
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The last backup of the namespace is older than 26 hours.
          remedy: Run `penstock admin backup create`, and check its timer.
