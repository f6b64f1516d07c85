%global debug_package %{nil}
%global __os_install_post %{nil}
%global _build_id_links none

Name: plinth-debuginfo
Version: @VERSION@
Release: @REVISION@
Summary: debug symbols for Plinth, for backtraces and profiling
License: Apache-2.0
AutoReqProv: no
Requires: plinth = @VERSION@-@REVISION@

%description
Function names for backtraces, gdb and perf.

%install
cp -al "%{tree}/." "%{buildroot}"

%files
/usr/lib/debug/.build-id/*/*.debug
