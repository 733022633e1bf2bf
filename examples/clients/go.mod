module lastgood

go 1.19
