# bash completion for vswitchctl. The candidates come from `vswitchctl __complete`.

_vswitchctl() {
    local words=() part joined='' at kind='' word rest before
    # bash splits words at = and :, so join them again.
    for ((at = 1; at <= COMP_CWORD; at++)); do
        part=${COMP_WORDS[at]}
        if ((${#words[@]})) && [[ -n $joined || $part == [=:]* ]]; then
            words[${#words[@]} - 1]+=$part
        else
            words+=("$part")
        fi
        joined=''
        [[ $part == *[=:] ]] && joined=1
    done
    [[ $part == [=:]* ]] && part=''
    before=${words[${#words[@]} - 1]%"$part"}
    COMPREPLY=()
    while IFS=$'\t' read -r word rest; do
        if [[ -z $kind ]]; then
            kind=$word
        else
            COMPREPLY+=("${word#"$before"}")
        fi
    done < <("${1/#\~/$HOME}" __complete -- "${words[@]//[\"\'\\]/}" 2>/dev/null)
    if [[ $kind == files ]]; then
        compopt -o default
    elif ((${#COMPREPLY[@]} == 1)) && [[ ${COMPREPLY[0]} == *[=:] ]]; then
        compopt -o nospace
    fi
}

complete -F _vswitchctl vswitchctl
