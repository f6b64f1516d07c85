# Unpacks the packages in $bare and their dependencies into $root, and registers them with its dpkg. Those in $others are only downloaded.
rm -rf "$root"
mkdir -p "$root"; cd "$root"
mkdir -p debs/partial var/cache/apt/archives var/lib/dpkg/info usr/local/sbin proc dev run root tmp
for dir in bin sbin lib lib64; do mkdir -p usr/$dir; ln -s usr/$dir $dir; done
apt-get install -qq -y --download-only --no-install-recommends -o Debug::NoLocking=1 -o Dir::State::status=/dev/null \
  -o Dir::Cache::pkgcache= -o Dir::Cache::archives="$root/debs" $bare
for deb in debs/*.deb; do
  name=${deb#debs/}
  dpkg-deb --fsys-tarfile "$deb" | tar --keep-directory-symlink --exclude=./usr/share/locale --exclude=./usr/share/doc -xv >debs/list
  sed 's|^\.||; s|/$||; s|^$|/.|' debs/list >"var/lib/dpkg/info/${name%%_*}.list"
  dpkg-deb --show --showformat='Package: ${Package}\nStatus: install ok installed\nVersion: ${Version}\nArchitecture: all\nMaintainer: -\nDescription: -\n\n' \
    "$deb" >>var/lib/dpkg/status
done
rm -r debs
ln -s mawk usr/bin/awk
cp usr/share/base-passwd/passwd.master etc/passwd; cp usr/share/base-passwd/group.master etc/group
cd var/cache/apt/archives; apt-get download -qq $others
