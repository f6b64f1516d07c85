// The parts of the REST API that the web UI uses. /api/v1/openapi.json describes them. Times are Unix seconds.

declare namespace Api {
  interface Pool {
    name: string;
    state: string;
    replicated: boolean;
    shared: boolean;
    target: string;
    problems: string[];
    usage: Usage | null;
    format: number | null;
    disks: { device: string; size_bytes: number; local_disk?: string | null }[];
    encryption?: Encryption | null;
    disk_removal?: DiskRemoval | null;
    node: string | null;
    portals: string[];
    nvme?: Nvme | null;
  }

  type Transport = 'iscsi' | 'nvme';

  interface Nvme {
    subsystem: string;
    portals: string[];
  }

  interface Encryption {
    credential: string | null;
    key_id: string;
    recovery_key_id: string | null;
  }

  interface DiskRemoval {
    device: string;
    /** Null once the pool no longer uses the disk. */
    index: number | null;
    position: number;
    size_bytes: number;
    error: string | null;
  }

  interface Usage {
    size_bytes: number;
    used_bytes: number;
    provisioned_bytes: number;
    reserved_bytes: number;
    metadata_bytes: number;
    metadata_used_bytes: number;
    volumes: number;
    snapshots: number;
    hosts: number;
    keeps_trash?: boolean;
    growth_bytes_per_day?: number | null;
    full_in_seconds?: number | null;
  }

  interface Mapping {
    host: string;
    lun?: number;
    read_only: boolean;
    group: boolean;
    chap: boolean;
  }

  interface Revision {
    id?: string;
    version?: string;
  }

  interface Volume extends Revision {
    pool: string;
    name: string;
    size_bytes: number;
    used_bytes: number;
    exclusive_bytes: number | null;
    reserved: boolean;
    created: number;
    source: string | null;
    limits: { iops: number; bytes_per_second: number };
    labels?: Record<string, string>;
    wwn: string;
    target: string;
    lun: number;
    portals: string[];
    /** Replaces `target` and `portals` while its hosts use NVMe/TCP. */
    nvme?: Nvme | null;
    mappings: Mapping[];
    connected: string[];
    snapshots: number;
    transfer?: 'importing' | 'leaving' | 'arriving' | null;
  }

  interface Snapshot extends Revision {
    pool: string;
    volume: string;
    name: string;
    size_bytes: number;
    exclusive_bytes: number | null;
    created: number;
    schedule: string | null;
    locked_until?: number | null;
    nvme?: Nvme | null;
    mappings?: Mapping[];
  }

  interface Schedule extends Revision {
    pool: string;
    name: string;
    volumes: string[];
    every_seconds: number;
    keep: number;
    retention?: Record<string, number>;
    next_run: number;
    error?: string | null;
  }

  interface Group {
    pool: string;
    name: string;
    volumes: string[];
    schedules: string[];
    mirrors: string[];
    snapshots: { name: string; created: number }[];
  }

  interface TrashItem {
    pool: string;
    id: number;
    volume: string;
    snapshot: string | null;
    snapshots: number;
    size_bytes: number;
    deleted: number;
    expires: number;
  }

  interface Import {
    pool: string;
    volume: string;
    source: string;
    live: boolean;
    state: string;
    position: number;
    size_bytes: number;
    error: string | null;
  }

  interface Move {
    /** The pool that reports it. */
    pool: string;
    volume: string;
    from: string;
    to: string;
    state: string;
    position: number;
    size_bytes: number;
    error: string | null;
  }

  interface Host extends Revision {
    name: string;
    initiators: string[];
    transport?: Transport;
    groups: string[];
    chap: boolean;
    has_old_secret?: boolean;
    volumes: string[];
    connected: boolean;
    sessions: { pool: string; initiator: string }[];
    unreached?: string[];
  }

  /** The reply to a change of a host or token. */
  interface AccessChange {
    name: string;
    transport?: Transport;
    secret?: string;
    unreached?: string[];
  }

  interface StaleLuns {
    pool: string;
    initiator: string;
    host: string | null;
    luns: number[];
    sequence: number;
  }

  interface Token extends Revision {
    name: string;
    role: string;
    pools: string[];
    prefix?: string | null;
    expires?: number | null;
    cluster_wide?: boolean;
    superuser?: boolean;
  }

  interface User {
    id: string;
    version: string;
    name: string;
    role: string;
  }

  interface Setting {
    name: string;
    description: string;
    address: string | null;
    local_option: string | null;
    version: string;
  }

  interface EntryChange {
    kind: 'add' | 'change' | 'delete';
    section: string;
    name: string;
  }

  interface AuditLog {
    items: Change[];
    total: number;
    next: string | null;
    unreachable: string[];
  }

  interface Change {
    source: string;
    sequence: number;
    time: number;
    caller: string;
    action: string;
  }

  interface Timing {
    count: number;
    nanoseconds: number;
  }

  interface Activity {
    node: string;
    volumes: Record<string, Counters>;
    hosts: Record<string, Counters & { paths: number }>;
  }

  interface Counters {
    reads: Timing;
    writes: Timing;
    bytes: number;
  }

  interface Mirror extends Revision {
    pool: string;
    name: string;
    role: string;
    volumes: string[];
    address: string;
    every_seconds: number;
    keep: number | null;
    bytes_per_second: number;
    last_copy: string | null;
    age_seconds: number;
    transfer: { position: number; size_bytes: number } | null;
    error: { message: string } | null;
    problem: string | null;
  }

  interface Share {
    pool: string;
    name: string;
    state: string;
    size_bytes: number;
    mount: string;
    hosts: string[];
    snapshot: string | null;
  }

  interface PoolDisk {
    pool: string;
    node: string;
    index: number;
    path: string;
    size_bytes: number | null;
    state: string;
    ratio: number | null;
  }

  interface ImportableDisk {
    name: string;
    uuid: string;
    disk: string;
    index: number;
    copy: string;
  }

  interface Integrity {
    enabled: boolean;
    scrub_every_seconds: number;
    scrubbing: boolean;
    ratio: number | null;
    seconds_left: number | null;
    last_scrub: number | null;
    repaired_blocks: number;
    damaged_bytes: number;
    complete: boolean;
    affected: { volume: string | null; offset: number; bytes: number }[];
    problems: string[];
  }

  interface Finding {
    severity: string;
    node: string;
    check: string;
    problem: string;
    fix: string;
  }

  interface NodeDisk {
    id: string;
    /** Null if the disk is missing. */
    path: string | null;
    size_bytes: number | null;
    model: string | null;
    serial: string | null;
    state: string;
    pool: string | null;
    uses: string[];
  }

  interface Network {
    interface: string;
    address: string;
    prefix: number;
    mtu: number;
  }

  interface ClusterNode {
    name: string;
    local: boolean;
    member: boolean;
    error: string | null;
    disks: NodeDisk[];
    networks: Network[];
    findings: Finding[];
  }

  interface Nodes {
    items: ClusterNode[];
    suggestions: string[];
  }

  interface Job {
    id: string;
    node: string;
    operation: string;
    pool?: string | null;
    title: string;
    caller: string;
    state: string;
    started: number;
    finished: number | null;
    progress: { text: string; ratio: number | null } | null;
    steps: { node: string; text: string }[];
    findings: Finding[];
    warnings: string[];
    questions: string[];
    error: { message: string; question?: string } | null;
  }

  interface Alert {
    level: string;
    kind: string;
    text: string;
    advice: string | null;
    pool: string | null;
    nodes: string[];
  }

  interface Health {
    level: string;
    alerts: Alert[];
    pools: { name: string; protection: string }[];
    pending: string[];
  }

  interface AlertDestinations {
    items: { id: string; kind: string; name: string; nodes: string[] }[];
    problems: string[];
  }
}
