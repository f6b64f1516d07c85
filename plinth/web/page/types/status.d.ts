// The parts of the status API that the web UI uses. src/api.rs defines them.

declare namespace Api {
  interface Session {
    user: string;
    view_only: boolean;
    superuser: boolean;
    csrf: string;
    machine: string;
    version: string;
  }

  interface Topic {
    kind: string;
    machine: string;
    name: string;
  }

  interface Explained {
    level: string;
    explain: Topic;
  }

  interface Overview {
    at_ms: number;
    machine: string;
    level: string;
    problems: Problem[];
    cluster: Cluster | null;
    machines: Machine[];
    services: Service[];
    replicas: Replica[];
    volume_groups: VolumeGroup[];
    file_systems: FileSystem[];
    lock_waits: LockWait[];
    targets: Target[];
    disks: ImportedDisk[];
    balancers: Balancer[];
    jobs: ActionResult[];
  }

  interface Problem {
    level: string;
    machines: string[];
    text: string;
    explain: Topic | null;
  }

  interface Cluster extends Explained {
    name: string;
    quorate: boolean;
    votes: number;
    expected_votes: number;
    quorum_votes: number;
    may_lose: number | null;
    generation: number;
    config_version: number;
    arbiter: { device: string; level: string; state: string } | null;
    budget: { detect_ms: number; agree_ms: number; delay_ms: number; fence_ms: number | null };
  }

  interface Machine extends Explained {
    name: string;
    role: string;
    state: string;
    silent: string | null;
    drained: boolean;
    page: string | null;
    if_lost: string | null;
    votes: number | null;
    addresses: string[];
    round_trip_us: number | null;
    fence_methods: string[];
    version: string | null;
    uptime_s: number | null;
  }

  interface Service extends Explained {
    name: string;
    state: string;
    owners: string[];
    frozen: boolean;
    changed_ms: number | null;
    places: { node: string; allowed: boolean; next: boolean; why: string }[];
    failover_ms: number | null;
    failures: string[];
  }

  interface Replica {
    resource: string;
    volume: number;
    level: string;
    size_bytes: number;
    sides: ReplicaSide[];
  }

  interface ReplicaSide extends Explained {
    machine: string;
    device: string;
    role: string;
    disk: string;
    connection: string;
    peer_role: string;
    peer_disk: string;
    suspended: boolean;
    out_of_sync_bytes: number | null;
    progress: { what: string; ratio: number; bytes_per_second: number; seconds_left: number | null } | null;
  }

  interface VolumeGroup extends Explained {
    name: string;
    clustered: boolean;
    size_bytes: number;
    free_bytes: number;
    physical_volumes: number;
    missing_volumes: number;
    machines: string[];
    volumes: { name: string; layout: string; size_bytes: number; active_on: string[]; full: number | null; copied: number | null }[];
  }

  interface FileSystem {
    name: string;
    level: string;
    size_bytes: number;
    free_bytes: number | null;
    journals: number;
    mounts: Mount[];
  }

  interface Mount extends Explained {
    machine: string;
    path: string;
    device: string;
    state: string;
    journal: number | null;
    why: string | null;
    glocks: number;
    open_files: number;
  }

  interface LockWait extends Explained {
    lockspace: string;
    resource: string;
    holders: LockClient[];
    waiters: LockClient[];
  }

  interface LockClient {
    machine: string;
    pid: number;
    command: string;
    mode: string;
    seconds: number;
    lost: boolean;
  }

  interface Target extends Explained {
    machine: string;
    name: string;
    portals: string[];
    units: { lun: number; path: string; size_bytes: number; online: boolean }[];
    sessions: { id: number; initiator: string; addresses: string[] }[];
  }

  interface ImportedDisk extends Explained {
    machine: string;
    device: string;
    size_bytes: number;
    paths: { target: string; portal: string; lun: number; state: string }[];
  }

  interface Balancer extends Explained {
    machine: string;
    name: string;
    scheduler: string;
    servers: { address: string; up: boolean; weight: number; connections: number }[];
  }

  /** A time in milliseconds, followed by one value for each column. */
  type Point = [number, ...(number | null)[]];

  interface Series {
    kind: string;
    machine: string;
    name: string;
    columns: string[];
    points: Point[];
  }

  interface History {
    at_ms: number;
    series: Series[];
  }

  interface TimelineEvent {
    at_ms: number;
    machine: string;
    kind: string;
    level: string;
    text: string;
    user: string | null;
  }

  interface Plan {
    token: string;
    title: string;
    steps: string[];
    warnings: string[];
    command: string;
  }

  interface ActionResult {
    id: number;
    at_ms: number;
    user: string;
    title: string;
    state: string;
    result: string;
  }

  interface ConfContent {
    attributes: string[][];
    children: ConfElement[];
  }

  interface ConfElement extends ConfContent {
    tag: string;
  }

  interface Configuration {
    version: number;
    objects: Record<string, Record<string, ConfContent>>;
  }
}
