//! Command lines that are run in order with both lvm2 and Plinth. P0 to P3 are devices.

/// Creating, changing, resizing, renaming and removing LVs, including requests that are rejected.
pub const VOLUMES: &str = r#"
pvcreate P0 P1
pvcreate P0
vgcreate vgx P0 P1
vgcreate vgx P2
vgcreate vgz P2 /dev/nosuch
lvcreate -an -Zn -Wn -L 8M -n lin vgx
lvchange --addtag t1 --addtag a2 vgx/lin
lvcreate -an -Zn -Wn -l 4 -i2 -n str vgx
lvcreate -an -Zn -Wn -l 1 -n two vgx P1
lvcreate -an -Zn -Wn -L 4MiB -n a1 vgx
lvcreate -an -Zn -Wn -L 4MB -n a2 vgx
lvcreate -an -Zn -Wn -L 4.5M -n a3 vgx
lvcreate -an -Zn -Wn -L 8388608b -n a4 vgx
lvcreate -an -Zn -Wn -L 8193s -n a5 vgx
lvcreate -an -Zn -Wn -L 4 -n a6 vgx
lvcreate -an -Zn -Wn -L +4 -n a7 vgx
lvcreate -an -Zn -Wn -L -4 -n a7 vgx
lvcreate -an -Zn -Wn -L 0 -n a7 vgx
lvcreate -an -Zn -Wn -l 0 -n a7 vgx
lvcreate -an -Zn -Wn -l 10%FOO -n a7 vgx
lvcreate -an -Zn -Wn -l 10%vg -n a8 vgx
lvcreate -an -Zn -Wn -l 50%FREE -n a9 vgx
lvcreate -an -Zn -Wn -L 4x -n b1 vgx
lvcreate -an -Zn -Wn -L 10G -n b1 vgx
lvcreate -an -Zn -Wn -L 99999999999G -n b1 vgx
lvcreate -an -Zn -Wn -L 4M -n a1 vgx
lvcreate -an -Zn -Wn -L 4M -n bad/name vgx
lvcreate -an -Zn -Wn -L 4M -n 'b@d' vgx
lvcreate -an -Zn -Wn -L 4M -n pvmove5 vgx
lvcreate -an -Zn -Wn -L 4M -n x vgx P2
lvcreate -an -Zn -Wn -L 4M -n x vgx /dev/nosuch
lvcreate -an -Zn -Wn -l 500%FREE -n full vgx
lvcreate -an -Zn -Wn -L 4M vgx
lvcreate -an -Wn -Zn -L 4M -n z1 --addtag 'b d' vgx
lvcreate -an -Wn -Zn -L 4M -n z3 --type nosuch vgx
lvcreate -an -Wn -Zn -l 2 -i 2 -I 3 vgx
lvremove -y vgx/full vgx/a9
lvremove vgx/a1 vgx/a2 vgx/nosuch
lvcreate -an -Wn -Zn -L 4M vgx
lvcreate -an -L 4M -n z1 vgx
lvcreate -L 4M -n z1 vgx
lvcreate -an -Wn -Zn -n vgx/z4 -L 4M
lvcreate -t -an -Wn -Zn -L 4M -n z5 vgx
lvcreate -an -Wn -Zn -L 4M -n z6 -pr vgx
lvcreate -an -Wn -Zn -L 4M -n z7 --setautoactivation n vgx
lvcreate -an -Wn -Zn -L 4M -n z8 -ky vgx
lvcreate -an -Wn -Zn -L 4M -n z9 -C y vgx
lvcreate -an -Wn -Zn -L 4M -n z10 --alloc nosuch vgx
lvcreate -an -Wn -Zn -L 4M -n z10 -My --minor 5 --major 253 vgx
lvcreate -an -Wn -Zn -L 4M -n z11 -r 128 vgx
lvcreate -an -Wn -Zn -l 3 -i 2 -I 8 vgx
lvremove -y vgx/a3
lvextend vgx/lin
lvextend -L 8M vgx/lin
lvextend -L 4M vgx/lin
lvextend -L +4M vgx/lin
lvextend -l +1 vgx/lin
lvextend -l +50%FREE vgx/nosuch
lvextend -l +50%LV vgx/lin
lvextend -L +1G vgx/lin
lvresize -L 12M vgx/lin
lvresize -L 12M vgx/lin
lvresize -f -L 12M vgx/lin
lvreduce -L 8M vgx/lin
lvreduce -f -L 8M vgx/lin
lvreduce -f -L 20M vgx/lin
lvreduce -f -L -4M vgx/lin
lvreduce -f -L -400M vgx/lin
lvresize -L 4M -n vgx/lin
lvextend -r -L +4M vgx/lin
lvextend -L +4M lin
lvextend -L +4M vgx
lvrename vgx lin lin2
lvrename vgx/lin2 lin
lvrename vgx/lin lin
lvrename vgx lin str
lvrename vgx nosuch x
lvrename /dev/vgx/lin /dev/vgx/lin3
lvrename vgx/lin3 vgx/lin
lvremove vgx/nosuch
lvremove vgx/z4
lvremove -y vgx/z4
lvremove -f vgx/z6 vgx/z7
lvremove -f nosuch
lvremove
lvremove -t -f vgx/z8
lvchange -ay vgx/lin
lvchange -an vgx/lin
lvchange -pr vgx/lin
lvchange -pr vgx/lin
lvchange -prw vgx/lin
lvchange -ky vgx/lin
lvchange -kn vgx/lin
lvchange --setautoactivation n vgx/lin
lvchange --setautoactivation n vgx/lin
lvchange --alloc contiguous vgx/lin
lvchange --alloc contiguous vgx/lin
lvchange -r 64 vgx/lin
lvchange -r auto vgx/lin
lvchange --addtag t5 vgx
lvchange --deltag t5 vgx/lin vgx/str
lvchange vgx/lin
lvchange --refresh vgx/lin
lvremove -y vgx -S 'lv_name=~^[az]|lvol'
"#;

/// PVs and groups.
pub const GROUPS: &str = r#"
pvcreate P0 P1 P2
vgcreate vgx P0 P1
vgcreate vgf P2
lvcreate -an -l 5 -n all vgf
lvcreate -an -l 2 -n lin vgx
lvcreate -an -l 2 -n two vgx P1
vgcreate v P3
vgremove v
vgremove nosuch v
pvremove P3
pvremove P3
pvremove P0
pvremove -ff P0
pvremove /dev/nosuch
pvcreate P3
pvcreate P3
pvcreate P0
pvcreate -ff P0
pvcreate /dev/nosuch
pvcreate
pvcreate --metadatasize 250k P3
pvcreate --metadatasize x P3
pvcreate -u aqCc6F-buGg-B8Au-0jfW-jA8N-d0UJ-CEsHjP P3
pvcreate -u aqCc6F-buGg-B8Au-0jfW-jA8N-d0UJ-CEsHjP --norestorefile P3
pvcreate --setphysicalvolumesize 32M P3
pvcreate -y --setphysicalvolumesize 32M P3
pvresize P3
pvresize --setphysicalvolumesize 20M P3
pvresize -y --setphysicalvolumesize 20M P3
pvresize /dev/nosuch
vgextend vgx P3
vgextend vgx P3
vgextend vgx P2
vgextend nosuch P2
pvchange -xn P3
pvchange -xn P3
pvchange -xy P3
pvchange --addtag a P3
pvchange --deltag a P3
pvchange P3
pvchange -xn /dev/nosuch
vgreduce vgx P3
vgreduce vgx P3
vgreduce vgx P0
vgreduce vgf P2
vgreduce vgx
vgreduce --removemissing vgx
vgreduce -a vgx
vgrename vgx vgy
vgrename vgy vgx
vgrename vgx vgf
vgrename vgx vgx
vgrename nosuch a
vgrename vgx 'a/b'
vgchange --addtag q vgx
vgchange --deltag q vgx
vgchange -an vgx
vgchange -ay vgx
vgchange -an
vgchange --alloc cling vgx
vgchange --alloc cling vgx
vgchange --alloc normal vgx
vgchange -l 1 vgx
vgchange -l 0 vgx
vgchange -p 5 vgx
vgchange -p 0 vgx
vgchange -xn vgx
vgchange -xn vgx
vgchange -xy vgx
vgchange -s 2M vgx
vgchange -s 4M vgx
vgchange --systemid abc vgx
vgchange --setautoactivation n vgx
vgchange --setautoactivation y vgx
vgchange vgx
vgexport vgx
vgs
pvs
lvs vgx
lvcreate -an -Wn -Zn -L 4M vgx
vgexport vgx
vgimport vgx
vgimport vgx
vgexport
vgremove vgx
vgcfgbackup
vgcfgbackup vgx
vgremove -f vgx
vgcreate a/b P3
vgcreate vgq -s 3k P3
vgcreate vgq -s 0 P3
vgcreate -t vgq P3
vgcreate --addtag x -l 5 -p 3 --alloc cling -s 1M vgq P3
vgs -o+max_lv,max_pv,vg_tags
vgcreate vgr P3
vgcreate vgr P0 P1
vgremove vgr vgq
pvs
lvcreate -an -Zn -l1 --type zero -n z vgf
lvcreate -an -Zn -l1 --type error -n e vgf
lvs -a -o+segtype vgf
vgremove -f vgf
vgcreate --setautoactivation n na P0
vgs -o+vg_autoactivation
vgextend na P1 P2
vgremove na
vgcreate fixed P3
vgchange -xn fixed
vgchange -p 3 fixed
vgchange -l 3 fixed
vgchange -s 2m fixed
pvresize P3
"#;

/// Extent allocation, sizes in percent, metadata areas and backups.
pub const ALLOCATION: &str = r#"
pvcreate P0 P1 P2 P3
vgcreate vgx P0 P1 P2
lvcreate -an -l 5 -n lin vgx
lvcreate -an -l 3 -n two vgx
pvchange --addtag fast P1
lvcreate -an -l 2 -n tagged vgx @fast
lvcreate -an -l 2 -n ranged vgx P2:3-9
lvcreate -an -l 100%PVS -n rest vgx P2
lvextend vgx/two P0
lvresize -l +100%FREE vgx/lin
lvresize -l 4 vgx/lin
lvreduce -l 50%LV vgx/lin
lvreduce -l -1 vgx/lin
lvextend -l 5%VG vgx/lin
lvcreate -an -l 1 -n x --alloc anywhere vgx
lvcreate -an -l 2 -i 2 --alloc anywhere -n y vgx P0
lvrename vgx lin pvmove1
lvrename vgx lin a_rimage_1
lvrename vgx lin snapshot1
lvchange -Cy vgx/x
lvchange -Cn vgx/x
lvchange -a y nosuch
lvchange -pr nosuch/x
lvchange -pr vgx/nosuch
lvremove vgx
vgreduce vgx P2
vgextend vgx P3
vgreduce vgx P3
vgreduce vgx P3 P1
vgremove vgx
pvremove P0 P1 /dev/nosuch
pvremove P2 P3
pvcreate --metadatacopies 2 P0
pvcreate --pvmetadatacopies 0 P1
vgcreate vgm P0 P1
vgs -o+vg_mda_count,vg_mda_used_count,vg_mda_free
pvs -o+pv_mda_count,pv_mda_free,pv_mda_size,pe_start
vgremove vgm
vgcreate -s 64k vgs P2
lvcreate -an -l 1 -n a vgs
lvs vgs/a
vgcfgbackup vgs
lvremove vgs/a
vgcfgrestore vgs
lvs vgs
"#;

/// Reports on groups with volumes of all types.
pub const REPORTS: &str = r#"
pvs
vgs
lvs
lvs -a
pvs -a
lvs --segments
pvs --segments
pvs --zork
pvs -z
pvs --no
pvs -o
vgs nosuch
lvs nosuch
lvs a/b/c
pvs /dev/nosuch
lvs --reportformat json
vgs --reportformat json
pvs --reportformat json -o pv_all
lvs -o lv_name,vg_name --nameprefixes --noheadings
lvs -o lv_name,vg_name,lv_tags --nameprefixes --rows
lvs -o lv_name,vg_name --rows
lvs --separator : --noheadings
lvs --separator :
lvs --units b --nosuffix -o lv_size,vg_extent_size
lvs --units k -o lv_size
lvs --units B -o lv_size
lvs --units M -o lv_size
lvs --units s -o lv_size
lvs --units h -o lv_size
lvs --units H -o lv_size
lvs --units R -o lv_size
lvs --units 4m -o lv_size
lvs --units 3k -o lv_size
lvs --units g -o lv_size
lvs --units x -o lv_size
vgs -o vg_free --units b
vgs -o vg_free --units k
vgs -o vg_free --units g --nosuffix
vgs -o vg_free --nosuffix
lvs -o lv_name,pv_name
lvs -o+seg_size
vgs -o vg_name,lv_name
vgs -o vg_name,pv_name
vgs -o vg_name,pv_name,lv_name
vgs -o vg_name,seg_size
pvs -o pv_name,lv_name
pvs -o+vg_size
pvs -o+lv_name --segments
lvs -O lv_size
lvs -O -lv_size
lvs -O lv_size,-lv_name
lvs -o lv_name -O vg_name
lvs -S lv_name=lin
lvs -S 'lv_name=~^l'
lvs -S 'lv_size>8m'
lvs -S 'lv_size>'
lvs -S 'lv_name=a b'
lvs -o-lv_name
lvs -o+lv_tags,lv_tags
lvs -o vg_all
pvs -o pv_all
pvs -o pvseg_all
vgs -o vg_all
lvs --aligned
lvs --unbuffered
lvs --unquoted --nameprefixes
lvs --binary -o lv_name,lv_allocation_locked,lv_active,lv_fixed_minor
lvs -v
vgs -v
pvs -v
vgdisplay
vgdisplay -s
vgdisplay -c
vgdisplay -C
lvdisplay -c
lvdisplay -C
pvdisplay
pvdisplay -s
pvscan
pvscan -s
pvscan -e
pvscan -n
pvscan --cache -aay
vgscan
vgscan -qq
lvscan
lvscan -a
pvck /dev/nosuch
pvremove
pvcreate
pvchange
vgextend
vgrename
lvrename
lvrename a
lvextend
lvreduce
lvresize
lvchange
vgchange
pvresize
pvck
vgck a
vgcfgrestore
vgimport
vgreduce
lvconvert
lvcreate
lvcreate -n a
lvcreate -L 4M nosuch
vgcreate
vgcreate a
vgs --config 'global/units="b"' --nosuffix
vgs --noheadings -o vg_name --config 'log/prefix=""'
vgs -o name,clustered,lock_type,systemid,tags --nameprefixes --rows --noheadings --config report/compact_output=0
lvmconfig backup/retain_min
lvmconfig --type full backup/retain_min
lvmconfig nosuch/x
lvs --segments -a
vgs -o+lv_all
pvdisplay -m
lvs --noheadings -o lv_name -S 'lv_size=8'
lvs --noheadings -o lv_name -S 'lv_size<=4m'
lvs --noheadings -o lv_name -S 'lv_skip_activation=1'
lvs --noheadings -o lv_name -S 'lv_skip_activation="skip activation"'
lvs --noheadings -o lv_name -S 'lv_skip_activation!=0'
lvs --noheadings -o lv_name -S 'lv_skip_activation=unknown'
lvs --noheadings -o lv_name -S 'lv_active=active'
lvs --noheadings -o lv_name -S 'lv_active=unknown && vg_name=thin'
lvs --noheadings -o lv_name -S 'lv_layout=thin'
lvs --noheadings -o lv_name -S 'lv_layout={thin}'
lvs --noheadings -o lv_name -S 'lv_layout={thin || raid}'
lvs --noheadings -o lv_name -S 'lv_layout=[thin,sparse]'
lvs --noheadings -o lv_name -S 'lv_layout=[thin]'
lvs --noheadings -o lv_name -S 'lv_layout!={thin}'
lvs --noheadings -o lv_name -S '!(vg_name=thin || vg_name=miss)'
lvs --noheadings -o lv_name -S 'lv_name=t1 || lv_name=t2, vg_name=thin'
lvs --noheadings -o lv_name -S 'lv_name!~t'
lvs --noheadings -o lv_name -S 'lv_time since "2026-12-21 14:39:27"'
lvs --noheadings -o lv_name -S 'origin=t1'
lvs --noheadings -o lv_name -S 'origin=""'
lvs --noheadings -o lv_name -S 'thin_count=3'
lvs --noheadings -o lv_name,selected -S 'lv_name=t1' thin
lvs -a --noheadings -o lv_name -S 'lv_name=pool_tdata'
lvs -a --noheadings -o lv_name -S 'lv_name=[pool_tdata]'
lvs --noheadings -o lv_name -S 'stripes>1'
lvs --noheadings -o lv_name -S 'data_percent<50'
vgs --noheadings -S 'lv_name=t1'
vgs --noheadings -S 'vg_extent_count>40 && pv_count=2'
pvs --noheadings -S 'vg_name=thin'
vgdisplay -S vg_name=thin -C
"#;

/// The reports that other programs request: LVM-activate, Proxmox, libvirt, Ansible, Cinder, libblockdev and LINSTOR.
pub const PROGRAMS: &str = r#"
vgs --foreign vgx
vgs -o missing_pv_count --noheadings vgx
vgs --foreign --nolocking --noheadings --nameprefixes --rows --config report/compact_output=0 -o name,clustered,lock_type,systemid,tags vgx
lvs --noheadings -S lv_active=active
vgs --separator : --noheadings --units b --unbuffered --nosuffix --options vg_name,vg_size,vg_free,lv_count
lvs --separator : --noheadings --units b --unbuffered --nosuffix --config 'report/time_format="%s"' --options vg_name,lv_name,lv_size,lv_attr,pool_lv,data_percent,metadata_percent,snap_percent,uuid,tags,metadata_size,time
pvs --separator : --noheadings --units k --unbuffered --nosuffix --options pv_name,pv_size,vg_name,pv_uuid
lvs --separator '#' --noheadings --units b --unbuffered --nosuffix --options lv_name,origin,uuid,devices,segtype,stripes,seg_size,vg_extent_size,size,lv_attr vgx
vgs --separator : --noheadings --units b --unbuffered --nosuffix --options vg_size,vg_free vgx
pvs --noheadings -o pv_name,vg_name
lvs -a --noheadings --nosuffix --units m --separator ';' vgx
vgs --noheadings -o vg_name,size,free,vg_extent_size --units m --separator ';'
vgs --noheadings --nosuffix --units m --separator ';' -o vg_name,size,free,vg_extent_size
pvs --noheadings -o vg_name,pv_name --separator ';' --select 'vg_name=vgx'
vgs --noheadings -o name vgx
vgs --noheadings --unit=g -o name,size,free,lv_count,uuid --separator : --nosuffix vgx
lvs --noheadings --unit=g -o vg_name,name,size --nosuffix --readonly vgx
pvs --noheadings --unit=g -o vg_name,name,size,free --separator '|' --nosuffix
lvs --noheadings --unit=g -o size,data_percent --separator : --nosuffix /dev/vgx/pool
lvs --noheadings --unit=g -o vg_name,name,size --nosuffix nosuch/x
lvdisplay --noheading -C -o Attr vgx/thin1
pvs --unit=b --nosuffix --nameprefixes --unquoted --noheadings -o pv_name,pv_uuid,pv_free,pv_size,pe_start,vg_name,vg_uuid,vg_size,vg_free,vg_extent_size,vg_extent_count,vg_free_count,pv_count,pv_tags
vgs --noheadings --nosuffix --nameprefixes --unquoted --units=b -o name,uuid,size,free,extent_size,extent_count,free_count,pv_count,vg_exported,vg_tags
lvs -a --noheadings --nosuffix --nameprefixes --unquoted --units=b -o vg_name,lv_name,lv_uuid,lv_size,lv_attr,segtype,origin,pool_lv,data_lv,metadata_lv,role,move_pv,data_percent,metadata_percent,copy_percent,lv_tags
lvs -o lv_name,lv_path,lv_size,vg_name,pool_lv,data_percent,lv_attr,metadata_percent,chunk_size,stripes --separator ';' --noheadings --units k --nosuffix vgx
vgs -o vg_name,vg_extent_size,vg_size,vg_free --separator ';' --noheadings --units k --nosuffix
vgscan -qq
vgscan --ignorelockingfailure
lvs --noheadings -o lv_attr vgx/thin1
vgs --noheadings -o vg_free_count,vg_extent_size --nosuffix --units b vgx
lvs --config 'report/time_format="%Y-%m-%d"' -o lv_time vgx
vgs --options vg_name --noheadings --rows
lvs -P
"#;

/// Allocation across two sites.
pub const SITES: &str = r#"
vgcreate vgx P0 P1 P2 P3
pvchange --addtag a P0
pvchange --addtag a P1
pvchange --addtag b P2
pvchange --addtag b P3
lvcreate -an -Zn -Wn -l 2 -i 2 -n apart vgx --config 'allocation/cling_tag_list=["@*"]'
lvcreate -an -Zn -Wn -l 15 -n one vgx P3
lvextend -l +2 --alloc cling_by_tags vgx/one
lvextend -l +2 --alloc cling_by_tags vgx/one --config 'allocation/cling_tag_list=["@a"]'
lvextend -l +2 vgx/one --config 'allocation/cling_tag_list=["@a","@b"]'
lvcreate -an -Zn -Wn -l 15 -n two vgx P1
lvextend -l +20 --alloc cling_by_tags vgx/two --config 'allocation/cling_tag_list=["@*"]'
lvextend -l +3 --alloc cling_by_tags vgx/two --config 'allocation/cling_tag_list=["@*"]'
"#;
