module lastgood

go 1.26
